//! A graph with adapters, whose frozen weights are stored in bf16.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::{Value, json};
use tch::Device;
use trainer::checkpoint::{Dtype, export_graph, import_graph, import_parameters};
use trainer::config::Precision;
use trainer::eval::validation_loss;
use trainer::gradient::Gradients;
use trainer::graph::{Graph, GraphError};
use trainer::model::Model;

use super::{placements, steps_of};
use crate::commands::graph::{parameters, sandbox};
use crate::common::gpu::Gpu;

/// Returns a tied table, an adapted layer, and files of which only one may be exported.
fn adapted() -> Value {
    let nodes = |first: usize, count: usize| {
        let v = |node: usize| json!({"v": first + node});
        let all = json!([
            ["embedding", {"weight": {"c": 0}, "indices": {"v": 0}}, [1, 4, 8]],
            ["linear", {"input": v(0), "weight": {"c": 1}}, [1, 4, 8]],
            ["linear", {"input": v(0), "weight": {"p": 0}}, [1, 4, 2]],
            ["linear", {"input": v(2), "weight": {"p": 1}}, [1, 4, 8]],
            ["add.Tensor", {"self": v(1), "other": v(3), "alpha": 2}, [1, 4, 8]],
            ["linear", {"input": v(4), "weight": {"c": 0}}, [1, 4, 16]],
            ["view", {"self": v(5), "size": [-1, 16]}, [4, 16]],
            ["view", {"self": {"v": 1}, "size": [-1]}, [4]],
            ["cross_entropy_loss", {"self": v(6), "target": v(7)}, []],
        ]);
        let node = |one: &Value| json!({"op": one[0], "args": one[1], "out": [one[2]]});
        Vec::from_iter(all.as_array().unwrap().iter().take(count).map(node))
    };
    let weight =
        |name, rows| json!({"name": name, "shape": [rows, 8], "dtype": "BF16", "saved": true, "widened": true});
    let file = |name| json!({"name": name, "shape": [2], "dtype": "U8", "saved": false});
    json!({
        "format": 2,
        "micro_batch": 1,
        "seq_len": 4,
        "parameters": [
            {"name": "base_model.model.mix.lora_A.weight", "shape": [2, 8], "group": "matrix"},
            {"name": "base_model.model.mix.lora_B.weight", "shape": [8, 2], "group": "matrix"},
        ],
        "constants": [weight("table", 16), weight("mix.weight", 8), file("files/LICENSE"), file("files/../LICENSE"), file("files/a.py")],
        "adapters": {"lora": {"rank": 2, "alpha": 4}, "weights": [1], "transposed": false},
        "loss": {"nodes": nodes(3, 9), "output": {"v": 11}, "embedded": {"v": 3}},
        "logits": {"nodes": nodes(1, 6), "output": {"v": 6}},
    })
}

fn read(json: &Value) -> Result<Arc<Graph>, GraphError> {
    let graph = Graph::from_json(json.to_string().as_bytes(), |one, bytes| {
        let count = one.shape.iter().product::<i64>() / if one.dtype == "U8" { 2 } else { 1 };
        // The upper half of a number in fp32 is one in bf16.
        bytes.extend((0..count).flat_map(|at| (((at as f32).sin().to_bits() >> 16) as u16).to_le_bytes()));
        Ok(())
    });
    graph.map(Arc::new)
}

#[test]
fn weights_in_bf16_give_the_gradient_of_a_cpu_in_every_placement() {
    let graph = read(&adapted()).unwrap();
    let gradient = |mut model: Model, precision| {
        model.load_flat(&parameters(&graph)).unwrap();
        let mut gradients = Gradients::new(&model, &steps_of(&graph, precision)).unwrap();
        gradients
            .compute(&model, &[vec![1, 5, 2, 7, 3], vec![9, 4, 4, 0, 15]])
            .unwrap()
            .1
            .copy()
    };
    for (precision, bound) in [(Precision::Fp32, 1e-5), (Precision::Bf16, 0.02)] {
        let on_cpu = gradient(Model::of_trusted_graph(graph.clone(), Device::Cpu).unwrap(), precision);
        for placement in placements() {
            let mut sandbox = sandbox(&graph).with_placement(&placement);
            sandbox.variables = Gpu::simulated().variables();
            let found = gradient(Model::of_graph(graph.clone(), sandbox).unwrap(), precision);
            let distance = ((found - &on_cpu).norm() / on_cpu.norm()).double_value(&[]);
            assert!(distance < bound, "{precision:?}: {distance}");
        }
    }
}

#[test]
fn an_export_has_the_adapters_in_its_weights_and_only_harmless_files() {
    let (home, graph) = (tempfile::tempdir().unwrap(), read(&adapted()).unwrap());
    let (folder, trained) = (home.path().join("export"), parameters(&graph));
    export_graph(Dtype::F32, &folder, &graph, &trained, &BTreeMap::new()).unwrap();
    let loss = |graph: &Arc<Graph>, params: &[f32]| {
        let mut model = Model::of_trusted_graph(graph.clone(), Device::Cpu).unwrap();
        validation_loss(&mut model, params, &[vec![1, 5, 2, 7, 3]]).unwrap()
    };
    let again = Arc::new(import_graph(&folder).unwrap());
    let merged = import_parameters(&folder, &again).unwrap();
    assert!(merged[16..] == [0.0; 16] && (loss(&graph, &merged) - loss(&graph, &trained)).abs() > 1e-3);
    assert!((loss(&again, &merged) - loss(&graph, &trained)).abs() < 1e-5);
    assert_eq!(
        ["LICENSE", "../LICENSE", "a.py"].map(|name| folder.join(name).exists()),
        [true, false, false]
    );

    for (place, value) in [
        ("/format", json!(1)),
        ("/adapters/weights/0", json!(0)),
        ("/adapters/weights/0", json!(9)),
        ("/adapters/weights", json!([1, 1])),
        ("/adapters/lora/rank", json!(0)),
        ("/constants/1/dtype", json!("I16")),
    ] {
        let mut wrong = adapted();
        *wrong.pointer_mut(place).unwrap() = value;
        assert!(read(&wrong).is_err(), "{place}");
    }
}
