//! The types that all layers share: IDs, messages, close codes and the data of a connection.

pub mod backoff;
pub mod close;
pub mod connect_outcome;
pub mod connection_info;
pub mod hash;
pub mod http_fields;
pub mod ids;
pub mod json;
pub mod lease;
pub mod limits;
pub mod message;
pub mod network;
pub mod probe;
pub mod queues;
pub mod spelling;
pub mod stable;
pub mod sum;
pub mod sync;
pub mod text;
pub mod timestamps;
pub mod trace;
