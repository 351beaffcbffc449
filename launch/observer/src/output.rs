//! The output of commands. The binaries `murmur` and `murmur-lab` share it.

mod errors;
pub mod file;
mod folder;
mod log;
mod logins;
mod process;
mod terminal;
mod units;

pub use self::errors::{BANNED, RUINED, Usage, describe, exit_code, ruined, usage};
pub use self::folder::must_be_new;
pub use self::log::DEFAULT_LOG;
pub use self::logins::without_logins;
pub use self::process::{exit, exit_without_reader, run};
pub use self::terminal::{Progress, complain, is_screen, print_json, quoted};
pub use self::units::{Bytes, count, thousands, time};
