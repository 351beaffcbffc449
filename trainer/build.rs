//! Compiles the functions of libtorch that its Rust library, tch, does not offer, and writes libtorch's folder into
//! binaries and tests, so that they start without LD_LIBRARY_PATH.
use std::path::PathBuf;

fn main() {
    println!("cargo:rerun-if-env-changed=LIBTORCH");
    println!("cargo:rerun-if-changed=build.rs");
    let sources = [
        "src/cpu/libtorch.cpp",
        "src/kernels/libtorch.cpp",
        "src/graph/call.cpp",
        "src/graph/linear.cpp",
    ];
    for source in sources {
        println!("cargo:rerun-if-changed={source}");
    }
    let libtorch: Option<PathBuf> = std::env::var_os("LIBTORCH").map(Into::into);
    let mut build = cc::Build::new();
    build.cpp(true).std("c++17").files(sources);
    if let Some(libtorch) = &libtorch {
        // The compiler shows no warnings about system headers.
        build.flag("-isystem").flag(libtorch.join("include"));
    }
    build.compile("murmur_libtorch");
    if let Some(libtorch) = libtorch {
        let lib = libtorch.join("lib");
        // If the path is a symbolic link, takes its target, so that the binary keeps working when the link changes.
        let lib = lib.canonicalize().unwrap_or(lib);
        println!("cargo:rustc-link-arg=-Wl,--disable-new-dtags,-rpath,{}", lib.display());
    }
}
