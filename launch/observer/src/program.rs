//! The files of Murmur's programs.

use std::io;
use std::path::PathBuf;

/// Returns the path of this program. After an update, it is that of the new file.
pub fn own() -> io::Result<PathBuf> {
    let program = std::env::current_exe()?;
    // Linux marks the path of a running program whose file has been replaced.
    let replaced = program
        .file_name()
        .and_then(|name| name.to_str()?.strip_suffix(" (deleted)"));
    Ok(replaced.map_or_else(|| program.clone(), |name| program.with_file_name(name)))
}

/// Returns the path of another program in the folder of this one.
pub fn beside(name: &str) -> io::Result<PathBuf> {
    Ok(own()?.with_file_name(name))
}
