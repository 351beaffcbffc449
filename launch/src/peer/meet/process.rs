//! Starts the process of a task again.

use std::os::unix::process::CommandExt;
use std::process::Command;

use observer::output::{Progress, complain, exit};

/// Replaces this process by the same command, which frees its slot and chooses one again. The process id stays, so the
/// cluster's engine notices nothing. For the peer this is a kill, which its files survive.
pub fn start_again(why: &str) -> ! {
    Progress::new(false).line(&format!("{why}, so this task starts again."));
    let mut words = std::env::args_os();
    let name = words.next().unwrap_or_default();
    let error = match observer::program::own() {
        Ok(program) => Command::new(program).arg0(name).args(words).exec(),
        Err(error) => error,
    };
    complain(&format!(
        "this task cannot start again ({error}); run its command again"
    ));
    exit(1)
}
