//! Runs `murmur/_published.py` in a Python that has PyTorch and transformers.
//!
//! The program contains the modules that this needs, so they always suit it, and the user installs nothing of Murmur's.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail};
use observer::output::quoted;
use observer::plain::for_terminal;
use serde_json::Value;

/// The variable that names the Python.
const PYTHON: &str = "MURMUR_PYTHON";
/// Prints the packages that are missing or too old, with `pip` as the last.
const MISSING: &str = "
import importlib.metadata as m, importlib.util as u
def major(name):
    try: return int(m.version(name).split('.')[0])
    except Exception: return 99
print(*(name for name, least in [('torch', 2), ('transformers', 5), ('pip', 0)] if not u.find_spec(name) or major(name) < least))";

macro_rules! modules {
    ($($name:literal),+) => { [$(($name, include_str!(concat!("../../../python/murmur/", $name, ".py")))),+] };
}

pub(super) const MODULES: [(&str, &str); 12] = modules!(
    "_binary",
    "_calls",
    "_capture",
    "_command",
    "_graph",
    "_groups",
    "_mistakes",
    "_published",
    "_refusal",
    "_tensors",
    "_tokenizer",
    "_transformers"
);

/// Returns the answer to a request.
///
/// # Errors
/// Python lacks a package, or refuses the model. The message says what to do.
pub(super) fn ask(request: &Value) -> Result<Value> {
    let program = std::env::current_exe()?;
    let beside = |name: &str| Some(program.with_file_name(name)).filter(|path| path.is_file());
    let python = std::env::var_os(PYTHON)
        .map(PathBuf::from)
        .or_else(|| beside("python3"));
    let python = python.unwrap_or_else(|| "python3".into());
    // Python starts in another folder, so that it imports none of the user's files.
    let python = if python.components().count() > 1 {
        std::path::absolute(python)?
    } else {
        python
    };
    let folder = tempfile::tempdir()?;
    std::fs::create_dir(folder.path().join("murmur"))?;
    for (name, text) in MODULES.into_iter().chain([("__init__", "")]) {
        std::fs::write(folder.path().join(format!("murmur/{name}.py")), text)?;
    }
    must_have_packages(&python, folder.path())?;
    if let Some(tokens) = request["seq_len"].as_u64() {
        tracing::info!(
            "capturing the model with transformers, for {tokens} tokens at a time. A large one takes minutes"
        );
    }
    let done = Command::new(&python)
        .args(["-m", "murmur._published", &request.to_string()])
        .current_dir(folder.path())
        .env_remove("PYTHONSAFEPATH")
        // glibc would otherwise keep the memory of freed tensors of up to 32 MB.
        .env("MALLOC_MMAP_THRESHOLD_", (1 << 20).to_string())
        .env("MURMUR_BINARY", beside("murmur").as_ref().unwrap_or(&program))
        .stdin(Stdio::null())
        .output()?;
    let last_line = |bytes: &[u8]| {
        String::from_utf8_lossy(bytes)
            .trim()
            .lines()
            .last()
            .unwrap_or_default()
            .to_owned()
    };
    match (
        serde_json::from_str::<Value>(&last_line(&done.stdout)),
        done.status.code(),
    ) {
        (Ok(answer), Some(0)) => match answer["refusal"].as_str() {
            Some(refusal) => bail!("{}", for_terminal(refusal)),
            None => Ok(answer),
        },
        (_, None) => bail!(
            "Python was killed, probably because the memory is full. Adapters (--lora) and a shorter context need less"
        ),
        _ => bail!("Python failed: {}", for_terminal(&last_line(&done.stderr))),
    }
}

fn must_have_packages(python: &Path, folder: &Path) -> Result<()> {
    let shown = quoted(python);
    let found = Command::new(python)
        .args(["-c", MISSING])
        .current_dir(folder)
        .stdin(Stdio::null())
        .output();
    let found = found
        .with_context(|| format!("{shown} does not start. Install Python 3.10 or newer, or name one in {PYTHON}"))?;
    let found = String::from_utf8_lossy(&found.stdout);
    let lacks = |name: &str| found.split_whitespace().any(|one| one == name);
    let wanted = [("torch", "torch"), ("transformers", "'transformers>=5'")];
    let missing = Vec::from_iter(
        wanted
            .into_iter()
            .filter(|(name, _)| lacks(name))
            .map(|(_, package)| package),
    );
    let installer = match lacks("pip") {
        true => format!("uv pip install --python {shown}"),
        false => format!("{shown} -m pip install"),
    };
    match missing.is_empty() {
        true => Ok(()),
        false => bail!(
            "Python lacks what that needs. Only this computer needs it, not those of the members. Install it with: {installer} {}",
            missing.join(" ")
        ),
    }
}
