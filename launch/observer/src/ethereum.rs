//! Calls contracts on Ethereum and similar chains. A *contract* is a program on the chain. A *node* is a server of the
//! chain, to which this module talks in JSON. A *transaction* changes the chain and costs money, in proportion to the
//! *gas* that it uses.

pub mod abi;
mod account;
mod account_file;
mod directory;
mod fees;
mod hexadecimal;
mod money;
mod node;
mod provider;
mod transaction;

pub use account::{Account, Prepared, Receipt};
pub use account_file::AccountFile;
pub use hexadecimal::{from_hex, hex};
pub use money::{Chain, Token, cost};
pub use node::Node;
pub use provider::Refusal;
