//! Reads any bytes as the JSON of a captured model. The checker must not panic or allocate much memory. It must return a
//! printable error, or a graph whose parts fit together. `trainer/tests/fixtures/graph.json` is a good start for a corpus.
#![no_main]

use libfuzzer_sys::fuzz_target;
use trainer::architecture::Architecture;
use trainer::config::TrainingConfig;
use trainer::graph::{Graph, GraphError};
use trainer::model::Layout;

fuzz_target!(|bytes: &[u8]| {
    let read = Graph::from_json::<GraphError>(bytes, |_, constants| {
        constants.extend([0; 4]);
        Ok(())
    });
    match read {
        Ok(graph) => {
            let model = Architecture::Graph(graph.outline().clone());
            assert_eq!(Layout::of_graph(&graph).total, model.layout().total);
            assert!(model.memory(&TrainingConfig::default()).total() > graph.constants().count() as u64);
            assert_eq!(Graph::from_bytes(graph.bytes().to_vec()), Ok(graph));
        }
        Err(error) => assert!(!error.to_string().contains(char::is_control)),
    }
});
