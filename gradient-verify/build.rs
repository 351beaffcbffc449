//! Writes libtorch's folder into binaries and tests, so that they start without LD_LIBRARY_PATH.
//! The crates `launch`, `murmur-lab` and `murmur-fuzz` name this file as their build script, too.
fn main() {
    println!("cargo:rerun-if-env-changed=LIBTORCH");
    if let Some(dir) = std::env::var_os("LIBTORCH") {
        let lib = std::path::Path::new(&dir).join("lib");
        // If the path is a symbolic link, takes its target, so that the binary keeps working when the link changes.
        let lib = lib.canonicalize().unwrap_or(lib);
        println!("cargo:rustc-link-arg=-Wl,--disable-new-dtags,-rpath,{}", lib.display());
    }
}
