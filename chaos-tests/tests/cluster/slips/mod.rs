//! Ordinary mistakes in settings, flags, tokens and addresses: each is used or reported, and none lets anyone in.

mod claims;
mod flags;
mod listeners;
mod settings;
mod table;
mod warnings;
mod yaml;
