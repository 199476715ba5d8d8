//! The request to make or lift a ban, and its encoding for other *cells*: the other clusters to
//! which this one has links.

use std::time::Instant;

use posthorn_cluster::bans::agreement::BanEffect;
use posthorn_cluster::bans::{Ban, BanKey};
use posthorn_consensus::Wire as _;
use posthorn_proto::cluster::v1::cell_ban::Change;
use posthorn_proto::cluster::v1::cell_call::Action;
use posthorn_proto::cluster::v1::{BanDetails, CellAnswer, CellBan};
use posthorn_types::close::CloseFrame;
use posthorn_types::ids::CellId;
use posthorn_types::message::idempotency::IdempotencyKey;
use posthorn_types::message::outcome::{CellFault, DeliverError, Unavailable};
use posthorn_types::message::topic::{Audience, Topic};
use prost::Message as _;

use crate::bans::BanError;
use crate::cells::stage_wire::{decode_key, encode_key};
use crate::cells::{Cells, wire};
use crate::delivery::wire::{decode_close, encode_close};

/// One attempt of a caller to change a ban.
#[derive(Clone)]
pub struct BanRequest {
    pub key: BanKey,
    /// The ban to make, with the Close frame for its connections. `None` lifts the ban.
    pub ban: Option<(Ban, CloseFrame)>,
    pub idempotency_key: Option<IdempotencyKey>,
    /// Whether the request changes nothing, and only asks whether the change still holds.
    pub is_check: bool,
}

impl BanRequest {
    /// Performs the request in another cell. After a failure of the link or of that cell, the error
    /// names the cell.
    pub async fn send(
        &self,
        cells: &Cells,
        cell: CellId,
        deadline: Instant,
    ) -> Result<BanEffect, BanError> {
        let BanKey { api, stage, .. } = self.key.clone();
        // Calls to other cells are addressed to a topic. This one stands for the whole stage.
        let stage = Topic { api, stage, audience: Audience::Everyone };
        let response = cells.call_stage(cell, &stage, self.encode(), deadline).await;
        let response = response.map_err(|error| unconfirmed_by(cell, error))?;
        match BanDetails::decode(response.details).map_err(|_| DeliverError::Unknown)? {
            BanDetails { is_full: true, .. } => Err(BanError::FullInCell(cell)),
            BanDetails { closed, existed, holds, .. } => Ok(BanEffect { closed, existed, holds }),
        }
    }

    /// Decodes the request of another cell. Returns `None` if it is malformed, or if its ban is not
    /// for the API and stage of `stage`.
    pub fn decode(stage: &Topic, message: CellBan) -> Option<BanRequest> {
        let (key, ban) = match message.change? {
            Change::Lift(key) => (BanKey::from_message(key).ok()?, None),
            Change::Put(stored) => {
                let (key, ban) = <(BanKey, Ban)>::from_message(stored).ok()?;
                (key, Some((ban, decode_close(message.close?)?)))
            }
        };
        if key.api != stage.api || key.stage != stage.stage {
            return None;
        }

        let idempotency_key = decode_key(&message.idempotency_key);
        Some(BanRequest { key, ban, idempotency_key, is_check: message.is_check })
    }

    /// Encodes the outcome of a request for the cell that has sent it.
    pub fn encode_response(effect: Result<BanEffect, BanError>) -> CellAnswer {
        let details = match effect {
            Ok(BanEffect { closed, existed, holds }) => {
                BanDetails { closed, existed, holds, is_full: false }
            }
            Err(BanError::Full | BanError::FullInCell(_)) => {
                BanDetails { is_full: true, ..BanDetails::default() }
            }
            Err(BanError::Failed(error)) => return wire::encode_response(&Err(error), None),
        };
        CellAnswer { details: details.encode_to_vec().into(), ..CellAnswer::default() }
    }

    fn encode(&self) -> Action {
        let change = match &self.ban {
            Some((ban, _)) => Change::Put((self.key.clone(), ban.clone()).to_message()),
            None => Change::Lift(self.key.to_message()),
        };
        Action::Ban(CellBan {
            change: Some(change),
            close: self.ban.as_ref().map(|(_, frame)| encode_close(frame)),
            idempotency_key: encode_key(self.idempotency_key),
            is_check: self.is_check,
        })
    }
}

/// Converts an error into one that says that `cell` has not confirmed the change.
fn unconfirmed_by(cell: CellId, error: DeliverError) -> DeliverError {
    use DeliverError::{Gone, History, KeyReused, Overloaded, TooManyGroups, TooSlow, Unknown};
    use Unavailable::{Busy, Cell, Fenced, Moved, NoPrimary, NoQuorum, OwnerUnreachable};
    match error {
        DeliverError::Unavailable(Cell(..)) => error,
        // The change may hold in other cells, so no error may claim that nothing was done.
        DeliverError::Unavailable(
            Busy | Fenced | Moved | NoPrimary | NoQuorum | OwnerUnreachable,
        )
        | Gone
        | History(_)
        | KeyReused
        | Overloaded
        | TooManyGroups
        | TooSlow
        | Unknown => DeliverError::cell_unavailable(cell, CellFault::Absent),
    }
}
