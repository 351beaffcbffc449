//! All of `launch` that needs no libtorch: a peer's files, and the commands that read them.
//!
//! Each module may import only the modules listed before it (checked by `launch/lab/tests/import_rules.rs`):
//!
//! - [`relay_limit`]: whether a relay limits this process's traffic.
//! - [`program`]: the files of Murmur's programs.
//! - [`spinning`]: how libtorch's threads wait.
//! - [`typed`]: counts, sizes, rates and times as people type them.
//! - [`output`]: the output of commands: errors and exit codes, numbers, JSON, progress.
//! - [`arguments`]: command lines as people type and paste them.
//! - [`ethereum`]: calls of contracts, through a node of their chain.
//! - [`plain`]: keeps the text of users and models from acting as markup or terminal commands.
//! - [`roles`]: the keys of validators, stewards and founders.
//! - [`names`]: members' names in tables.
//! - [`folders`]: the user's own folders.
//! - `libtorch`: where the Python package's programs find it.
//! - `stored_state`: the chain's state after a peer's last record.
//! - [`peer_dir`]: a peer's directory and settings.
//! - [`passes`]: its pass for a private run.
//! - [`carried`]: the points that a successor run carries over.
//! - [`successor`]: the state in which a run hands over to a successor.
//! - [`health`]: whether a peer works as it should, and what to do if not.
//! - `about`: what its run trains, and what a member needs.
//! - [`amendments`]: the amendments of its run. [`tally`]: the votes on them. `repairs`: those of self-repair.
//! - [`end`]: the end of its run. `outlook`: the way there. [`pay`]: the offers of money that it knows.
//! - `rest`: the times in which it does not work. `allowance`: the hours and the traffic that its owner allows.
//! - [`sets`]: the data sets of its run. `held_out`: its losses on them, and the `accuracy` of its answers.
//! - [`owners`]: the people whom its user has invited to run validators.
//! - [`outbox`]: the amendments that its user has signed, and the ballots.
//! - [`unpaid`]: its work that no record has paid.
//! - [`events`]: the files in which a peer tells what it does.
//! - `phase`: the phase of its life cycle.
//! - [`next_steps`]: the commands for its model.
//! - `peer_view`: its role and state, from all these files.
//! - `slots`: the peers in the folder of `--meet`.
//! - [`news`]: its events in words.
//! - [`commands`]: one file for each command, with its arguments.

// This documentation is for people who read the source, so it may link to private items.
#![allow(rustdoc::private_intra_doc_links)]

pub mod about;
pub mod accuracy;
pub mod allowance;
pub mod amendments;
pub mod arguments;
pub mod awaited;
pub mod carried;
pub mod commands;
pub mod end;
pub mod ethereum;
pub mod events;
pub mod folders;
pub mod health;
pub mod held_out;
pub mod libtorch;
pub mod mounts;
pub mod names;
pub mod news;
pub mod next_steps;
pub mod outbox;
pub mod outlook;
pub mod output;
pub mod owners;
pub mod passes;
pub mod pay;
pub mod peer_dir;
mod peer_view;
pub mod phase;
pub mod place;
pub mod plain;
pub mod program;
pub mod relay_limit;
pub mod repairs;
pub mod rest;
pub mod roles;
pub mod seats;
pub mod sets;
pub mod signals;
pub mod slots;
pub mod spinning;
pub mod standing;
pub mod stored_state;
pub mod successor;
pub mod tally;
pub mod typed;
pub mod unpaid;
pub mod validators;
