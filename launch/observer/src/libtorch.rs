//! Finds libtorch for the programs of the Python package. It lies in a package `torch` of exactly the version that they were
//! built with, because libtorch's interface changes with each release.
//!
//! The first of these places that has the version is used:
//!
//! 1. Murmur's own folder, which leaves the PyTorch of the user's environment alone.
//! 2. The environment in which the programs are installed.
//! 3. Wherever the Python of that environment finds `torch`: in a parent environment, the user's home, or a cluster's module.

use std::ffi::OsString;
use std::fs;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result};

use crate::folders::data_home;
use crate::output::{quoted, usage};

const SEARCH_PATH: &str = "LD_LIBRARY_PATH";

/// Returns the variable and value with which a program in the folder `programs` loads libtorch of this version.
///
/// # Errors
/// No PyTorch has this version (exit code 2).
pub fn search_path(version: &str, programs: &Path) -> Result<(&'static str, OsString)> {
    let own = data_home().ok().map(|home| home.join(format!("torch-{version}")));
    let libraries = find(version, own.as_deref(), programs)?.join("lib");
    let given = std::env::var_os(SEARCH_PATH).filter(|given| !given.is_empty());
    // A peer starts this program again after each rest, so the folder may be listed already.
    let others = given
        .iter()
        .flat_map(std::env::split_paths)
        .filter(|one| *one != libraries);
    let joined = std::env::join_paths([libraries.clone()].into_iter().chain(others));
    let problem = || {
        format!(
            "libtorch cannot be loaded from {}; install it elsewhere",
            libraries.display()
        )
    };
    Ok((SEARCH_PATH, joined.with_context(problem)?))
}

/// Returns the version of a package `torch`, such as `2.13.0+cu130`, or of a folder with libtorch alone.
pub fn version_in(folder: &Path) -> Option<String> {
    if let Ok(version) = fs::read_to_string(folder.join("build-version")) {
        return Some(version.trim().to_owned());
    }
    let python = fs::read_to_string(folder.join("version.py")).ok()?;
    let value = python.lines().find_map(|line| line.strip_prefix("__version__ = "))?;
    Some(value.trim().trim_matches(['\'', '"']).to_owned())
}

fn find(version: &str, own: Option<&Path>, programs: &Path) -> Result<PathBuf> {
    let near = own
        .map(|own| own.join("torch"))
        .into_iter()
        .chain(in_environment(programs));
    let mut other = None;
    // Python is asked last, because it takes longer to start than many commands take to run.
    for torch in near.chain(std::iter::once_with(|| ask_python(programs)).flatten()) {
        match version_in(&torch).filter(|_| torch.join("lib/libtorch_cpu.so").exists()) {
            Some(found) if found.split('+').next() == Some(version) => return Ok(torch),
            Some(found) => other = Some(format!("only {found} in {}", torch.display())),
            None => {}
        }
    }
    let target = own.map_or_else(|| format!("~/.local/share/murmur/torch-{version}"), quoted);
    Err(usage(format!(
        "Murmur computes with PyTorch {version}, and has found {}. This command gives Murmur its own copy, and changes no environment: pip install --target {target} torch=={version}",
        other.as_deref().unwrap_or("none")
    )))
}

/// Returns the places of `torch` in the environment whose folder `bin` is `programs`.
fn in_environment(programs: &Path) -> impl Iterator<Item = PathBuf> {
    let libraries = ["lib", "lib64"].map(|name| programs.with_file_name(name));
    let entries = libraries.into_iter().flat_map(fs::read_dir).flatten().flatten();
    let pythons = entries.filter(|entry| entry.file_name().as_encoded_bytes().starts_with(b"python3"));
    // Debian's own Python has `dist-packages`.
    pythons.flat_map(|python| ["site-packages/torch", "dist-packages/torch"].map(|place| python.path().join(place)))
}

/// Asks the script `murmur-train`, which the installer has tied to the Python of the environment.
fn ask_python(programs: &Path) -> Option<PathBuf> {
    let mut script = Command::new(programs.join("murmur-train"));
    let answer = script.arg("--where-is-torch").stdin(Stdio::null()).output().ok()?;
    let path = answer.stdout.split(|byte| *byte == b'\n').next_back()?;
    (answer.status.success() && !path.is_empty()).then(|| OsString::from_vec(path.to_vec()).into())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    fn install(torch: &Path, version: &str) {
        fs::create_dir_all(torch.join("lib")).unwrap();
        fs::write(torch.join("lib/libtorch_cpu.so"), "").unwrap();
        let text = format!("__all__ = ['__version__']\n__version__ = '{version}'\n");
        fs::write(torch.join("version.py"), text).unwrap();
    }

    #[test]
    fn the_own_copy_comes_before_that_of_the_environment_and_another_version_is_named() {
        let home = tempfile::tempdir().unwrap();
        let [own, programs, installed] =
            ["own", "env/bin", "env/lib/python3.12/site-packages/torch"].map(|path| home.path().join(path));
        let found = || find("2.13.0", Some(&own), &programs).map_err(|error| error.to_string());
        assert!(found().unwrap_err().contains("has found none"));

        // A script that fails names no folder.
        fs::create_dir_all(&programs).unwrap();
        symlink("/bin/false", programs.join("murmur-train")).unwrap();
        install(&installed, "2.13.01+cu130");
        let refusal = found().unwrap_err();
        assert!(refusal.contains(&format!("only 2.13.01+cu130 in {}", installed.display())));
        assert!(refusal.ends_with(&format!("--target {} torch==2.13.0", quoted(&own))));

        install(&installed, "2.13.0+cu130");
        assert_eq!(found().unwrap(), installed);
        install(&own.join("torch"), "2.13.0+cu126");
        assert_eq!(found().unwrap(), own.join("torch"));
    }
}
