//! Runs the program on a GPU. `trainer/tests/simulated_gpu/README.md` describes the simulated one, and its settings.

use std::ffi::OsString;
use std::fmt::Display;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use serde_json::Value;

use super::{Running, away, spawn_peer, stderr, text};

/// Returns the script that builds the simulated GPU, and runs its arguments on it.
fn simulation() -> Command {
    let mut script = Command::new(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../trainer/tests/simulated_gpu/run.sh"
    ));
    let target = Path::new(env!("CARGO_TARGET_TMPDIR")).parent().unwrap();
    script.env_clear();
    script.envs(std::env::vars().filter(|(name, _)| !name.starts_with("SIMULATED_GPU_")));
    script.env("CARGO_TARGET_DIR", target).env("LIBTORCH", env!("LIBTORCH"));
    script
}

/// The GPUs on which a test runs the program.
#[derive(Clone, Debug)]
pub struct Gpu {
    /// The settings of the simulation, or `None` for the machine's own cards.
    settings: Option<Vec<(String, String)>>,
}

impl Gpu {
    /// Returns one simulated GPU with the default settings.
    pub fn simulated() -> Self {
        // The first build must not count against a test's deadlines.
        assert!(simulation().status().unwrap().success());
        Self {
            settings: Some(Vec::new()),
        }
    }

    /// Returns the machine's own cards if it has `count` of them, and else `count` simulated ones.
    pub fn any(count: usize) -> Self {
        match trainer::device::gpus() >= count {
            true => Self { settings: None },
            false => Self::simulated().with("COUNT", count),
        }
    }

    /// Sets the variable `SIMULATED_GPU_{name}`.
    pub fn with(mut self, name: &str, value: impl Display) -> Self {
        let settings = self.settings.as_mut().expect("a real card has no settings");
        settings.push((format!("SIMULATED_GPU_{name}"), value.to_string()));
        self
    }

    /// Plants a wrong index in Murmur's own kernels: each token gets the rotation of another position.
    pub fn with_wrong_kernel(self) -> Self {
        self.with("EDIT_FROM", "positions.at(0, row), 1.0f")
            .with("EDIT_TO", "positions.at(0, first), 1.0f")
    }

    /// Returns the environment of a sandbox that computes on this simulated GPU.
    pub fn variables(&self) -> Vec<(OsString, OsString)> {
        let printed = simulation().arg("env").output().unwrap().stdout;
        let printed = String::from_utf8_lossy(&printed);
        let loader = printed
            .lines()
            .filter(|line| line.starts_with("LD_"))
            .filter_map(|line| line.split_once('='));
        let settings = self
            .settings
            .iter()
            .flatten()
            .map(|(name, value)| (&name[..], &value[..]));
        loader
            .chain(settings)
            .map(|(name, value)| (name.into(), value.into()))
            .collect()
    }

    fn program(&self) -> Command {
        let murmur = env!("CARGO_BIN_EXE_murmur");
        let Some(settings) = &self.settings else {
            return Command::new(murmur);
        };
        let mut command = simulation();
        command.arg(murmur);
        command.envs(settings.iter().cloned());
        command
    }

    /// Returns the command `murmur ARGS…`, with one thread. It runs in `home`.
    pub fn command(&self, home: &Path, args: &[&str]) -> Command {
        let mut command = away(home, self.program(), args);
        command.env("MURMUR_THREADS", "1");
        command
    }

    /// Runs `murmur ARGS…`.
    pub fn murmur(&self, home: &Path, args: &[&str]) -> Output {
        self.command(home, args).output().unwrap()
    }

    /// Runs `murmur ARGS…`, and checks that it succeeds without an error of the GPU.
    pub fn succeeds(&self, home: &Path, args: &[&str]) -> Output {
        let output = self.murmur(home, args);
        let said = stderr(&output);
        assert!(output.status.success(), "{args:?}: {}: {said}", output.status);
        for trouble in ["CUDA out of memory", "CUDA error", "simulated GPU:", "panicked"] {
            assert!(!said.contains(trouble), "{args:?}: {said}");
        }
        output
    }

    /// Starts a peer in the folder `name`, as [`super::up`] does. Its device is `cuda`, unless `args` name another.
    pub fn up(&self, home: &Path, name: &str, args: &[&str]) -> Running {
        self.start(home, name, "127.0.0.1:0", &[args, &["--dir", name]].concat())
    }

    /// Does the same as [`Self::up`] at the address `bind`. `args` name the folder.
    pub fn start(&self, home: &Path, name: &str, bind: &str, args: &[&str]) -> Running {
        let mut command = self.command(home, args);
        command.env("MURMUR_DEVICE", "cuda");
        spawn_peer(command, home, name, bind, args[0])
    }
}

/// Reads the file that the setting `REPORT` names.
pub fn counters(file: &Path) -> Value {
    serde_json::from_slice(&fs::read(file).unwrap()).unwrap()
}

/// Turns settings of a run into options: each gets a `--set`.
pub fn set<'a>(settings: &[&'a str]) -> Vec<&'a str> {
    settings.iter().flat_map(|setting| ["--set", setting]).collect()
}

/// The table `[training]` of [`gpu_run`].
pub const TRAINING: &str = "[training]\nseq_len = 32\nbatch_sequences = 4\nmicro_batch = 2\nmax_inner_steps = 4\n";

/// Writes `run.toml` and its text: a tiny model with enough blocks for streaming, and with grouped attention. Returns
/// the path of `run.toml`.
pub fn gpu_run(home: &Path) -> PathBuf {
    text(home);
    let head = r#"
name = "tiny"
text = ["text.txt"]
tokenizer = "bytes"
model = { preset = "demo", dim = 64, layers = 3, heads = 4, kv_heads = 2, ffn = 128 }
"#;
    let path = home.join("run.toml");
    fs::write(&path, [head, TRAINING].concat()).unwrap();
    path
}
