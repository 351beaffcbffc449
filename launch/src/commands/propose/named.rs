//! Lets `--bar`, and `--set` of a list of members, give members by their names.

use anyhow::Result;
use coordinatorless::names::Names;
use coordinatorless::notice::printable;
use observer::output::usage;

use super::values::means_none;
use crate::commands::vote::Signer;
use crate::ids::{id_of_name, known_ids};

const LISTS: [&str; 4] = ["validators", "stewards", "inviters", "barred"];

/// Replaces the names of present members by their ids.
///
/// # Errors
/// A name could mean several members (exit code 2).
pub fn with_ids(sets: &[String], signer: &Signer) -> Result<Vec<String>> {
    let replaced = |set: &String| {
        let is_list = |(key, _): &(&str, &str)| LISTS.iter().any(|list| key.trim().ends_with(list));
        let Some((key, list)) = set.split_once('=').filter(is_list) else {
            return Ok(set.clone());
        };
        let wrong = |why| usage(format!("--set {}: {why}", printable(set)));
        let items = list.split(',').map(|item| replace_name(item, signer).map_err(wrong));
        Ok(format!("{key}={}", items.collect::<Result<Vec<_>>>()?.join(",")))
    };
    sets.iter().map(replaced).collect()
}

/// Replaces the value of `--bar` by an id, if it is the name of a present member.
///
/// # Errors
/// The name could mean several members (exit code 2).
pub fn with_id(word: &str, signer: &Signer) -> Result<String> {
    replace_name(word, signer).map_err(|why| usage(format!("--bar {}: {why}", printable(word))))
}

fn replace_name(item: &str, Signer { chain, first, dir, .. }: &Signer) -> Result<String, String> {
    let known = known_ids(&chain.settings(first), Some(chain));
    let mut names = Names::read(dir.path()).all();
    names.retain(|id, name| {
        (chain.is_active(id) || chain.strangers.place_in_queue(id).is_some()) && !means_none(name.as_str())
    });
    let word = item.trim_matches(|c: char| "[]\"'".contains(c) || c.is_whitespace());
    let id = id_of_name(word, &names, &known)?;
    Ok(id.map_or_else(|| item.to_owned(), |id| id.to_string()))
}
