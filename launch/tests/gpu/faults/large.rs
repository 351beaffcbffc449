//! A model of 135 million parameters on consumer cards. The simulated GPU computes only the shapes.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use trainer::memory::peak_of;

use super::{SHORT, counted_rounds, has_no_words_of_libtorch, tiny_home};
use crate::common::gpu::Gpu;
use crate::common::said;

const PARAMETERS: f64 = 134_515_008.0;
const RUN: &str = r#"
name = "large"
text = ["text.txt"]
tokenizer = "bytes"
model = { preset = "135m", vocab_size = 49152 }
training = { seq_len = 1024, batch_sequences = 8, max_inner_steps = 1 }
timing = { train_secs = 200, collect_secs = 300 }
"#;

/// Trains one round of `NAME.toml`, and checks that the first placement had enough memory. Returns the peer's output,
/// and the most bytes of main memory that it held.
fn train(gpu: &Gpu, home: &Path, name: &str, options: &[&str]) -> (String, u64) {
    fs::write(home.join("large.toml"), RUN).unwrap();
    let run = format!("{name}.toml");
    let args = [&["train", &run, "--rounds=1"], options].concat();
    let mut peer = gpu.clone().with("DRY", 1).up(home, name, &args);
    let (mut peak, began) = (0, Instant::now());
    while peer.0.try_wait().unwrap().is_none() && began.elapsed().as_secs() < 400 {
        peak = peak_of(peer.0.id()).unwrap_or(peak);
        std::thread::sleep(Duration::from_millis(10));
    }
    let said = said(home, name);
    has_no_words_of_libtorch(&said);
    assert!(counted_rounds(home, name) == 1 && !said.contains(SHORT), "{said}");
    (said, peak)
}

#[test]
fn a_card_of_24_gb_with_a_desktop_takes_half_the_batch_at_once_and_8_bytes_a_parameter_of_main_memory() {
    let home = tiny_home();
    let gpu = Gpu::simulated().with("MEMORY", 25.39e9).with("TAKEN", 1e9);
    let options = [
        "--set=training.batch_sequences=32",
        "--set=training.optimizer.kind=adamw",
    ];
    let (said, large) = train(&gpu, home.path(), "large", &options);
    assert!(said.contains("with the whole model, 16 sequences at a time"), "{said}");
    let (_, tiny) = train(&gpu, home.path(), "run", &[]);
    let bytes = (large - tiny) as f64 / PARAMETERS;
    println!("{bytes:.2} bytes of main memory for each parameter");
    assert!((7.5..8.8).contains(&bytes), "{bytes}");
}

#[test]
fn a_turing_card_of_12_gb_takes_the_whole_batch_at_once_in_bf16() {
    let home = tiny_home();
    let gpu = Gpu::simulated()
        .with("CAPABILITY", 75)
        .with("MEMORY", 12.5e9)
        .with("TAKEN", 0.5e9);
    let (said, _) = train(&gpu, home.path(), "large", &["--set=training.precision=bf16"]);
    assert!(said.contains("with the whole model, 8 sequences at a time"), "{said}");
}
