//! The program `murmur-compute`: the whole of Murmur, with libtorch. Users start `murmur`, which becomes this program when it is needed.

use observer::arguments::process_list::own_arguments;
use observer::output;

fn main() -> ! {
    trainer::sandbox::serve_if_asked();
    if let Ok(small) = observer::program::beside("murmur").and_then(std::fs::File::open) {
        datasets::chat::run_templates_in(small);
    }
    let (command, log) = observer::commands::parse(own_arguments());
    let code = output::run(&log, || murmur::commands::run(command));
    output::exit(code)
}

/// Lets the dynamic linker call [`check_current_folder`] before it initialises libtorch.
#[cfg(target_os = "linux")]
#[used]
#[unsafe(link_section = ".preinit_array")]
static BEFORE_LIBTORCH: extern "C" fn() = check_current_folder;

/// Ends the process with a message if the current folder has been deleted. Otherwise libtorch would end it before `main`
/// runs, because its MKL cannot load without a current folder: "oneMKL FATAL ERROR: Cannot load ...".
///
/// At this time no library is initialised, not even libc. So this function makes system calls and nothing else.
#[cfg(target_os = "linux")]
extern "C" fn check_current_folder() {
    const MESSAGE: &str = "murmur: the current folder has been deleted; change to another one, for example with `cd`, and run the command again\n";
    let mut path: [libc::c_char; libc::PATH_MAX as usize] = [0; libc::PATH_MAX as usize];
    // SAFETY: `getcwd` writes at most `path.len()` characters to `path`, and keeps no pointer to it.
    let found = unsafe { libc::getcwd(path.as_mut_ptr(), path.len()) };
    if !found.is_null() || std::io::Error::last_os_error().raw_os_error() != Some(libc::ENOENT) {
        return;
    }
    // SAFETY: `write` reads `MESSAGE.len()` bytes of a constant. `_exit` takes a plain number and never returns.
    unsafe {
        libc::write(libc::STDERR_FILENO, MESSAGE.as_ptr().cast(), MESSAGE.len());
        libc::_exit(2);
    }
}
