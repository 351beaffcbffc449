//! A frozen model that stays in its files acts like one in memory.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::SystemTime;

use tch::{Device, TchError};
use trainer::checkpoint::gguf::Gguf;
use trainer::checkpoint::{Dtype, StoredModel, export_hf_as, import, load, model_root_with};
use trainer::config::{Family, LoraConfig, ModelConfig, Precision, TrainingConfig};
use trainer::gradient::Gradients;
use trainer::model::{FrozenModel, Layout, Model, init_adapters, merge_adapters};
use trainer::placement::{Frozen, Placement};

use crate::common::{formula, gguf_of, llama};

const LORA: LoraConfig = LoraConfig { rank: 2, alpha: 4 };
const IN_FILES: Frozen = Frozen::InFiles { file_bytes: 0 };

fn adapters(config: &ModelConfig) -> Vec<f32> {
    init_adapters(config, LORA, 2).iter().map(|x| x + 0.01).collect()
}

fn gguf_in(home: &Path) -> StoredModel {
    let path = home.join("model.gguf");
    fs::write(&path, gguf_of(&llama().2, true).finish()).unwrap();
    File::open(&path).unwrap().set_modified(SystemTime::UNIX_EPOCH).unwrap();
    StoredModel::of_gguf(&Gguf::open(&path).unwrap()).unwrap()
}

/// Returns models with paired rows, biases, QK-norm, transposed matrices, and tensors of several slabs.
fn models_in(home: &Path) -> Vec<StoredModel> {
    let mut models = vec![gguf_in(home)];
    for family in [Family::Qwen2, Family::Qwen3, Family::Gpt2] {
        let config = ModelConfig {
            family,
            layers: 2,
            kv_heads: 4,
            ffn: 1056,
            tied_embeddings: true,
            ..llama().0
        };
        let layout = Layout::new(&config);
        let params = Vec::from_iter(
            layout
                .entries
                .iter()
                .flat_map(|entry| formula(&entry.name, &entry.shape)),
        );
        let folder = home.join(format!("{family:?}"));
        export_hf_as(Dtype::F16, &folder, &config, &layout, &params, &BTreeMap::new()).unwrap();
        models.push(StoredModel::of_folder(&folder).unwrap());
    }
    models
}

fn adapting(config: &ModelConfig, frozen: &FrozenModel, placement: Placement) -> Model {
    Model::adapting(config, LORA, frozen, Precision::Fp32, placement).unwrap()
}

fn gradient(model: &mut Model) -> Result<tch::Tensor, TchError> {
    let training = TrainingConfig {
        seq_len: 4,
        batch_sequences: 2,
        micro_batch: Some(1),
        lora: Some(LORA),
        ..TrainingConfig::default()
    };
    model.load_flat(&adapters(model.decoder().unwrap())).unwrap();
    let batch = [vec![23, 1, 4, 1, 5], vec![9, 0, 6, 5, 3]];
    Ok(Gradients::new(model, &training)?.compute(model, &batch)?.1.copy())
}

#[test]
fn every_form_of_a_frozen_model_gives_the_gradient_of_one_in_memory() {
    let home = tempfile::tempdir().unwrap();
    for stored in models_in(home.path()) {
        let config = stored.config.clone();
        let whole = Model::with_adapters(&config, LORA, &stored.params().unwrap(), Precision::Fp32, Device::Cpu);
        let expected = gradient(&mut whole.unwrap()).unwrap();
        let frozen = stored.into_frozen();
        for form in [Frozen::Expanded, Frozen::Packed { file_bytes: 0 }, IN_FILES] {
            for placement in [Device::Cpu.into(), Placement::streamed(&[Device::Cpu])] {
                let found = gradient(&mut adapting(&config, &frozen, placement.with_frozen(form))).unwrap();
                let distance = ((found - &expected).norm() / expected.norm()).double_value(&[]);
                assert!(distance < 1e-4, "{:?}, {form:?}: {distance:e}", config.family);
            }
        }
    }
}

#[test]
fn adapters_that_are_merged_row_by_row_give_the_same_root_snapshot_and_export() {
    let home = tempfile::tempdir().unwrap();
    for mut stored in models_in(home.path()) {
        let config = stored.config.clone();
        let layout = Layout::new(&config);
        let mut expected = stored.params().unwrap();
        merge_adapters(&config, LORA, &adapters(&config), &mut expected);
        stored.merge(LORA, adapters(&config));
        assert_eq!(stored.root().unwrap(), model_root_with(&layout, &expected, 1));

        let [snapshot, export] = ["snapshot", "export"].map(|name| home.path().join(name));
        stored.save(&snapshot).unwrap();
        assert!(load(&snapshot, &layout).unwrap() == expected);
        for model in [stored, StoredModel::of_snapshot(&config, &snapshot).unwrap()] {
            model.export(Dtype::F32, &export, &BTreeMap::new()).unwrap();
            assert!(import(&export).unwrap().params == expected);
        }
    }
}

#[test]
fn a_file_that_changes_or_shrinks_gives_an_error_and_no_gradient() {
    let damages: [fn(&File) -> std::io::Result<()>; 2] = [|file| file.write_all_at(&[1], 9000), |file| file.set_len(9)];
    for damage in damages {
        let home = tempfile::tempdir().unwrap();
        let stored = gguf_in(home.path());
        let config = stored.config.clone();
        let mut model = adapting(
            &config,
            &stored.into_frozen(),
            Placement::from(Device::Cpu).with_frozen(IN_FILES),
        );
        assert!(gradient(&mut model).is_ok() && !model.has_changed_files());
        damage(
            &File::options()
                .write(true)
                .open(home.path().join("model.gguf"))
                .unwrap(),
        )
        .unwrap();
        let error = gradient(&mut model).unwrap_err().to_string();
        assert!(
            error.contains("model.gguf is no longer") && model.has_changed_files(),
            "{error}"
        );
    }
}
