//! Compiles the targets in `fuzz/` without libFuzzer, and runs each on random bytes. So the gate notices a broken target,
//! and needs no second build of the dependencies for that.
#![allow(clippy::unwrap_used)]
// Each target begins with `#![no_main]`, which has no effect in a module.
#![allow(unused_attributes)]

// The targets import `libfuzzer_sys::fuzz_target`, and get the macro below.
extern crate self as libfuzzer_sys;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

#[macro_export]
macro_rules! test_target {
    (|$bytes:ident: &[u8]| $body:block) => {
        #[test]
        fn holds_for_random_bytes() {
            let target = |$bytes: &[u8]| $body;
            $crate::inputs().for_each(|input| target(&input));
            $crate::clean_up(module_path!());
        }
    };
}

pub use test_target as fuzz_target;

#[path = "../fuzz/fuzz_targets/contribution.rs"]
mod contribution;
#[path = "../fuzz/fuzz_targets/flops.rs"]
mod flops;
#[path = "../fuzz/fuzz_targets/graph.rs"]
mod graph;
#[path = "../fuzz/fuzz_targets/model_file.rs"]
mod model_file;
#[path = "../fuzz/fuzz_targets/proof.rs"]
mod proof;
#[path = "../fuzz/fuzz_targets/wire.rs"]
mod wire;

/// Returns one input of each length up to 255 bytes.
fn inputs() -> impl Iterator<Item = Vec<u8>> {
    let mut rng = StdRng::seed_from_u64(1);
    (0..256).map(move |length| (0..length).map(|_| rng.random()).collect())
}

/// Removes the folder that the target `model_file` keeps for all inputs of a process.
fn clean_up(target: &str) {
    if target.ends_with("model_file") {
        std::fs::remove_dir_all(std::env::temp_dir().join(format!("murmur-fuzz-{}", std::process::id()))).unwrap();
    }
}

#[test]
fn every_target_is_a_module_of_this_test() {
    let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/fuzz/fuzz_targets");
    for file in std::fs::read_dir(folder).unwrap() {
        let path = format!("fuzz_targets/{}\"]", file.unwrap().file_name().display());
        assert!(include_str!("fuzz_targets.rs").contains(&path), "no module has {path}");
    }
}
