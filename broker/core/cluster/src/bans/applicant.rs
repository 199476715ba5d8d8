//! Checks a client of which only one user is known.

use std::net::IpAddr;

use super::{Banned, Bans, Identity, Token};

#[derive(Debug, Clone, Copy)]
pub struct Applicant<'a> {
    pub api: &'a str,
    pub stage: &'a str,
    pub address: IpAddr,
    pub user: Option<&'a str>,
    pub token: Token,
}

impl Bans {
    pub fn check(&self, client: Applicant<'_>, now_s: u64) -> Result<(), Banned> {
        let Applicant { api, stage, address, user, token } = client;
        self.authorize(
            &Identity { users: [user, None], token, ..Identity::of_address(api, stage, address) },
            now_s,
        )
    }
}
