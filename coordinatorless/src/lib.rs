//! Training rounds without a coordinator: identity, messages, membership, agreement, exchange of contributions
//! (members' compressed updates), and the ledger. This crate knows no tensors: a contribution is bytes, and a model is
//! its hash.
//!
//! Read in this order: [`types`] (everything that is signed or stored), [`config`] (settings that all peers of a run
//! share), [`wire`] (signed messages), [`chain`] (the agreed state, and the rules for records), [`protocol`] (one peer,
//! as a state machine without I/O), [`agreement`] (the BFT engine), [`economics`] (whether cheating pays), [`sim`] (the
//! protocol under simulated faults). Then [`store`], [`net`] and [`node`] connect the state machine to disk and
//! network. [`journal`] has what each record has meant for accounts and statements, in a form that outlives the rules.
//! [`released`] reads what earlier releases stored, and [`names`] has the members' names. `spread` chooses who
//! fetches contributions from whom, for both [`sim`] and [`node`].
//!
//! # Example
//!
//! Four simulated peers agree on ten rounds, although one of them crashes:
//!
//! ```
//! use coordinatorless::sim::{Conditions, Scenario, measure};
//!
//! let scenario = Scenario::from_toml(
//!     r#"
//!     peers = 4
//!     rounds = 10
//!     faults = [{ at_secs = 5.0, peers = [3], kind = "crash" }]
//!     "#,
//! )?;
//! let report = measure(&Conditions::default(), &scenario).report;
//! assert!(report.ok, "{:?}", report.violations);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

// Items whose names explain them need no comment.
#![allow(missing_docs)]

pub mod agreement;
pub mod chain;
pub mod config;
pub mod economics;
pub mod evm;
pub(crate) mod fault_injection;
pub mod journal;
pub mod names;
pub mod net;
pub mod node;
pub mod notice;
pub mod pass;
pub mod protocol;
pub mod released;
pub mod sim;
pub(crate) mod spread;
pub mod store;
pub mod ticket;
pub mod types;
pub mod voters;
pub mod wire;

/// Items that only Murmur's other crates need.
pub mod internal {
    pub use crate::chain::leaves::{SAMPLED_VERDICT_ROUNDS, sample_size};
    pub use crate::chain::open::SEASON_SHARE;
    pub use crate::chain::roster::MAX_GATHERED;
    pub use crate::chain::scale::next_quota;
    pub use crate::chain::validators::budget::{AuditBudget, Bid, Exposure, WHOLE, escrow_rounds};
    pub use crate::chain::view::open_window;
    pub use crate::config::is_public_url;
}
