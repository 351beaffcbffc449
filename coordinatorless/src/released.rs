//! Reads the data of earlier releases in their frozen layouts. Nothing in this folder may change its meaning: users have
//! these bytes on their disks, and members have signed them.
//!
//! | release | what this program does with its runs | frozen here |
//! |---|---|---|
//! | protocol 8 | reads them, and never writes to them | [`protocol_8`]: settings, records, balances, prepared text |
//! | protocols 15 to 20 | migrates them | [`fill_absent`]: the meaning of the keys that their `run.toml` leaves out |
//! | protocols 15 to 20 | reads their records and ballots | [`entries`]: sums, amendments and entry tests |
//! | protocols 15 to 20 | derives their journal | `journal`: the notes of pruned records |
//!
//! The crate `murmur-released` has the rules and the states of protocols 15 to 20.

pub mod entries;
pub(crate) mod journal;
pub mod protocol_8;

use toml::{Table, Value};

/// The values of the trainer's keys that a stored `run.toml` may lack.
const ABSENT: &str = include_str!("released/absent.toml");

/// Returns the table `name` of a stored `run.toml`, `"model"` or `"training"`, with the keys that it leaves out. Their
/// values do not follow the defaults of new runs.
pub fn fill_absent(name: &str, stored: &Table) -> Table {
    let absent: Table = ABSENT
        .parse()
        .unwrap_or_else(|error| unreachable!("absent.toml is valid: {error}"));
    let mut table = stored.clone();
    if let Some(Value::Table(absent)) = absent.get(name) {
        fill(&mut table, absent);
    }
    table
}

fn fill(table: &mut Table, absent: &Table) {
    for (key, value) in absent {
        if let (Value::Table(inner), Value::Table(absent)) = (table.entry(key).or_insert(value.clone()), value) {
            fill(inner, absent);
        }
    }
}
