//! The checks that all services share: of the caller, its headers, and the form and size of its
//! request. Failures become statuses and metrics here.

pub(crate) mod audit;
pub(crate) mod authentication;
pub(crate) mod bodies;
pub(crate) mod call_charge;
pub(crate) mod call_headers;
pub(crate) mod checked;
pub(crate) mod descriptors;
pub(crate) mod fields;
pub(crate) mod framing;
pub(crate) mod grpc_status;
pub(crate) mod hosts;
pub(crate) mod http_request;
pub(crate) mod intake;
pub(crate) mod json_request;
pub(crate) mod known_stages;
pub(crate) mod legacy;
pub(crate) mod log_target;
pub(crate) mod misdirected;
pub(crate) mod parameters;
pub(crate) mod queries;
pub(crate) mod rejections;
pub(crate) mod remote;
pub(crate) mod request_cost;
pub(crate) mod request_sizes;
pub(crate) mod slot;
