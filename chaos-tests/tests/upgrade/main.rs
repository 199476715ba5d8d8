//! Upgrades from the real binary of the last release, and from the data of all. Needs git and the history of the
//! repository.

mod data;
mod rolling;
