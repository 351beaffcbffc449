//! Starts programs on the simulated GPU.
#![allow(dead_code, reason = "each test program needs only some functions")]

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

/// Repeats the calling test in another process, on the simulated GPU with these settings, and checks that it passes. Returns
/// `true` in that process, and `false` in this one.
pub fn is_repeated_with(settings: &[(&str, &str)]) -> bool {
    const MARK: &str = "MURMUR_TEST_REPETITION";
    if std::env::var_os(MARK).is_some() {
        return true;
    }
    let mut again = command(std::env::current_exe().unwrap());
    again.args(["--exact", std::thread::current().name().unwrap()]);
    again.args(["--include-ignored", "--nocapture", "--color=never"]);
    again.envs(
        settings
            .iter()
            .map(|(name, value)| (format!("SIMULATED_GPU_{name}"), value)),
    );
    let output = again.env(MARK, "1").env_remove("NCCL_P2P_DISABLE").output().unwrap();
    let said = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    // The gate counts the lines that begin with `test result`.
    let said = said.replace('\n', "\n  ");
    assert!(output.status.success() && said.contains("ok. 1 passed"), "{said}");
    println!("On the simulated GPU:{said}");
    false
}
