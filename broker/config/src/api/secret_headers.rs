//! Reads the headers with which an integration authenticates itself to its backend.
//!
//! The definition names a file for each header, so it never contains the secret. The values are
//! kept apart from the integration's mapping, where templates could replace them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use hyper::header::{HeaderName, HeaderValue};
use posthorn_api_gateway::mapping::parameters::{RequestParameters, VALUE_BYTES_MAX};

use crate::deployed::rights::DefinitionRights;
use crate::parsing::error::Fault;
use crate::parsing::secret::Secrets;

const HEADERS_MAX: usize = 8;
/// The extension that marks a file as meant for backends. The author of a definition chooses the
/// backend, and could otherwise make a node send them any key in the folder.
const EXTENSION: &str = "header";

/// Reads the `secret_header_files` of the integration at the key path `place`. The values are
/// marked as sensitive, so `Debug` does not show them.
pub(super) fn read(
    place: &str,
    rights: DefinitionRights<'_>,
    files: &BTreeMap<String, PathBuf>,
) -> Result<Vec<(HeaderName, HeaderValue)>, Fault> {
    if files.len() > HEADERS_MAX {
        let message = format!("must have at most {HEADERS_MAX} headers");
        return Err(Fault::new(format!("{place}.secret_header_files"), message));
    }

    let mut headers = Vec::new();
    for (name, file) in files {
        let key = format!("{place}.secret_header_files.{name}");
        headers.push((parse_name(&key, name)?, read_value(&key, rights, file)?));
    }
    Ok(headers)
}

/// Parses the name of a header, with the same rules as in `request_parameters`.
fn parse_name(key: &str, name: &str) -> Result<HeaderName, Fault> {
    let target = format!("integration.request.header.{name}");
    RequestParameters::parse([(&*target, "''")])
        .map_err(|error| Fault::new(key, error.why.to_string()))?;
    name.parse().map_err(|_| Fault::new(key, "invalid name of a header"))
}

/// Reads the value of a header from its file. No error quotes the content.
fn read_value(key: &str, rights: DefinitionRights<'_>, file: &Path) -> Result<HeaderValue, Fault> {
    // This comes first, because later errors quote `file`, which may be the secret by mistake.
    if file.extension().is_none_or(|extension| extension != EXTENSION) {
        return Err(Fault::new(key, format!("must name a file that ends in .{EXTENSION}")));
    }
    let path = rights.secret_path(key, file)?;
    // The path is already resolved, and no variable is read.
    let reader = Secrets { folder: Path::new(""), environment: &[] };
    let text = reader.in_file(key, &path)?;

    match HeaderValue::from_bytes(text.as_bytes()) {
        Ok(mut value) if value.len() <= VALUE_BYTES_MAX => {
            value.set_sensitive(true);
            Ok(value)
        }
        Ok(_) | Err(_) => {
            let rule = format!("must contain one line of at most {VALUE_BYTES_MAX} bytes");
            Err(Fault::new(key, format!("{}: {rule}", file.display())))
        }
    }
}
