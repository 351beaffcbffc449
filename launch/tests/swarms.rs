//! Several real peers. Side by side, these tests would starve one another, so they run one at a time.

mod audit;
mod demo;
mod end;
mod guest;
mod hardships;
mod internet;
mod large_model;
mod meet;
mod out_of_reach;
mod private;
mod resume;
mod scale;
mod sets;
mod slices;
mod slow_exchange;
mod slow_links;
mod steering;
mod stop;
pub(crate) mod successor;
mod survivors;
mod text;
mod two_peers;
mod update;
mod version;
mod watch;
mod ways;
mod web;
