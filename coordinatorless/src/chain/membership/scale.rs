//! Lets a run follow the number of its members (R34). Each member adds batches to a round, and contributions are made
//! for the run's *size*, so that more members can send smaller ones.
//!
//! The size is the number of members that have worked lately, rounded up to 4, 6, 8, 12, 16, 24 and so on. It rises at
//! once, because a line that is too full stops the run. It falls only when half of the members are gone.

/// The size with which every run begins.
pub const FIRST_SIZE: u64 = 4;

/// Returns the size of a run that has grown to this many working members.
pub fn size_for(members: u64) -> u64 {
    let power = members.clamp(FIRST_SIZE, 1 << 32).next_power_of_two();
    match power / 4 * 3 {
        between if between >= members.max(FIRST_SIZE) => between,
        _ => power,
    }
}

/// Returns the batches that a member may try after it has `delivered` so many: a quarter more.
pub fn next_quota(delivered: u64) -> u64 {
    delivered.saturating_add(delivered / 4 + 1)
}
