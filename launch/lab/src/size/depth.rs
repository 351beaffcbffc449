//! The device memory of a streamed model at several depths. The CPU stands in for the device.

use anyhow::{Context, Result};
use observer::output::{Bytes, print_json};
use serde_json::json;
use tch::Device;
use trainer::config::{ModelConfig, TrainingConfig};
use trainer::local_round::{Stepper, set_threads};
use trainer::memory::{MemoryEstimate, streamed_on_device};
use trainer::model::{Model, init_flat};
use trainer::placement::{CountedDevice, Placement};

/// Takes one step with Muon at each depth, and prints a line for it.
pub fn run(device: &CountedDevice, preset: &str, as_json: bool) -> Result<()> {
    set_threads(1);
    let training = TrainingConfig {
        micro_batch: Some(2),
        ..TrainingConfig::default()
    };
    let batch = vec![(0..=training.seq_len as u32).collect(); training.batch_sequences];
    let preset = ModelConfig::preset(preset).with_context(|| format!("--model {preset}: there is no such preset"))?;
    for layers in [4, 16] {
        let config = ModelConfig {
            layers,
            ..preset.clone()
        };
        let (stepped, peak) = device.measure(usize::MAX, || {
            let mut model = Model::new(&config, Placement::streamed(&[Device::Cpu]))?;
            model.load_flat(&init_flat(&config, 1))?;
            Stepper::new(&model, &training, 1e-3)?.step(&mut model, &batch)
        });
        stepped?;
        let forecast = streamed_on_device(&config, &training, 1);
        let resident = MemoryEstimate::of_training(&config, &training).total();
        if as_json {
            print_json(&json!({"case": "depth", "blocks": layers, "peak_bytes": peak, "forecast_bytes": forecast}))?;
            continue;
        }
        let [peak, forecast, resident] = [peak as u64, forecast, resident].map(Bytes);
        println!(
            "Depth: {layers} blocks, streamed: device memory {peak} (forecast {forecast}; for a resident model {resident})"
        );
    }
    Ok(())
}
