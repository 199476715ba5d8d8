//! The names of modules in the log and in `log.filter`.
//!
//! Operators see `posthorn::fabric` and `posthorn::delivery`, whichever crate has the module. So their filters and queries do not
//! depend on how the code is divided.

use std::io;

use tracing::Metadata;
use tracing_subscriber::fmt::MakeWriter;

/// Crates that contain several modules. Each other crate is one module, and has its name.
const BUNDLES: [&str; 4] = ["base::", "engine::", "routing::", "runtime::"];
const PUBLIC: &str = "posthorn::";
const CRATE: &str = "posthorn_";

/// Writes lines with the public name of their module.
pub(super) struct PublicTargets<M> {
    pub(super) output: M,
    /// The text before the name in a line.
    pub(super) label: &'static str,
}

pub(super) struct Line<W> {
    output: W,
    renaming: Option<Renaming>,
}

struct Renaming {
    from: String,
    to: String,
}

/// Repeats each directive that names a module, for the crates that may have it.
pub(super) fn with_crates(filter: &str) -> String {
    let mut extended = filter.to_owned();
    for module in filter.split(',').filter_map(|directive| directive.trim().strip_prefix(PUBLIC)) {
        for bundle in [""].iter().chain(&BUNDLES) {
            extended += &format!(",{CRATE}{bundle}{module}");
        }
    }
    extended
}

impl<'w, M: MakeWriter<'w>> MakeWriter<'w> for PublicTargets<M> {
    type Writer = Line<M::Writer>;

    fn make_writer(&'w self) -> Self::Writer {
        Line { output: self.output.make_writer(), renaming: None }
    }

    fn make_writer_for(&'w self, event: &Metadata<'_>) -> Self::Writer {
        let label = self.label;
        let renaming = event.target().strip_prefix(CRATE).map(|path| {
            let module = BUNDLES.iter().find_map(|name| path.strip_prefix(name)).unwrap_or(path);
            Renaming {
                from: format!("{label}{CRATE}{path}"),
                to: format!("{label}{PUBLIC}{module}"),
            }
        });
        Line { output: self.output.make_writer_for(event), renaming }
    }
}

impl<W: io::Write> io::Write for Line<W> {
    /// tracing-subscriber passes a whole line at once.
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let Some(Renaming { from, to }) = &self.renaming else { return self.output.write(line) };
        self.output.write_all(String::from_utf8_lossy(line).replacen(from, to, 1).as_bytes())?;
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.output.flush()
    }
}
