//! Starts programs on the simulated GPU.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::Command;

fn script() -> Command {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let mut script = Command::new(root.join("trainer/tests/simulated_gpu/run.sh"));
    script.env(
        "CARGO_TARGET_DIR",
        Path::new(env!("CARGO_TARGET_TMPDIR")).parent().unwrap(),
    );
    script.env("LIBTORCH", env!("LIBTORCH"));
    for (name, _) in std::env::vars().filter(|(name, _)| name.starts_with("SIMULATED_GPU_")) {
        script.env_remove(name);
    }
    script
}

/// Builds the simulated GPU if necessary, and returns its folder.
pub fn folder() -> PathBuf {
    let built = script().output().unwrap();
    assert!(built.status.success(), "{}", String::from_utf8_lossy(&built.stderr));
    String::from_utf8(built.stdout).unwrap().trim_end().into()
}

/// Returns a command that runs `program` on the simulated GPU, with the default settings.
pub fn command(program: impl AsRef<OsStr>) -> Command {
    let mut command = script();
    command.arg(program);
    command
}
