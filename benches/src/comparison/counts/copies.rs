//! Counts the bytes that pass through `memcpy` and `memmove`, with the library in `copies.c`.
//!
//! Copies in the kernel are not counted. Neither are the small copies that the compiler inlines.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::path::Path;
use std::{fs, io};

use tokio::process::Command;

use super::output_of;

pub const LIBRARY: &str = "copies.so";
const PROFILE_SITES_MAX: usize = 100;

/// The copies of one process, by the address of the call.
#[derive(Default)]
pub struct Copies(BTreeMap<u64, Site>);

#[derive(Clone, Copy, Default)]
struct Site {
    calls: u64,
    bytes: u64,
}

/// Compiles the library into the folder. Returns the variables that make a process use it.
pub async fn install(folder: &Path) -> io::Result<Vec<(String, String)>> {
    let source = folder.join("copies.c");
    let library = folder.join(LIBRARY);
    fs::write(&source, include_str!("copies.c"))?;
    let mut compiler = Command::new("cc");
    compiler.args(["-shared", "-fPIC", "-O2", "-Wall", "-Wextra", "-Werror", "-o"]);
    output_of(compiler.arg(&library).arg(source).arg("-ldl")).await?;
    Ok(vec![
        ("LD_PRELOAD".to_owned(), library.display().to_string()),
        ("COPIES_FOLDER".to_owned(), folder.display().to_string()),
    ])
}

impl Copies {
    /// Reads all copies since the start of the process.
    pub fn read(folder: &Path, process: u32) -> io::Result<Copies> {
        let file = fs::read(folder.join(format!("{process}.copies")))?;
        let (words, _) = file.as_chunks::<8>();
        let sites = words.as_chunks::<3>().0.iter().filter_map(|entry| {
            let [address, calls, bytes] = entry.map(u64::from_ne_bytes);
            (address != 0).then_some((address, Site { calls, bytes }))
        });
        Ok(Copies(sites.collect()))
    }

    pub fn since(&self, earlier: &Copies) -> Copies {
        let sites = self.0.iter().filter_map(|(address, now)| {
            let before = earlier.0.get(address).copied().unwrap_or_default();
            let calls = now.calls.saturating_sub(before.calls);
            let bytes = now.bytes.saturating_sub(before.bytes);
            (calls > 0).then_some((*address, Site { calls, bytes }))
        });
        Copies(sites.collect())
    }

    pub fn bytes(&self) -> u64 {
        self.0.values().map(|site| site.bytes).sum()
    }

    /// A table of the call sites that copy most. Bytes and calls are divided by `operations`.
    pub async fn profile(&self, binary: &Path, operations: f64) -> io::Result<String> {
        let mut sites: Vec<_> = self.0.iter().collect();
        sites.sort_by_key(|(_, site)| Reverse(site.bytes));
        sites.truncate(PROFILE_SITES_MAX);
        let mut lookup = Command::new("addr2line");
        lookup.args(["--functions", "--demangle", "--exe"]).arg(binary);
        lookup.args(sites.iter().map(|(address, _)| format!("{address:#x}")));
        let places = output_of(&mut lookup).await?;
        let mut table = "     bytes    calls  bytes/call     address  function\n".to_owned();
        for ((address, site), function) in sites.into_iter().zip(places.lines().step_by(2)) {
            let bytes = site.bytes as f64 / operations;
            let calls = site.calls as f64 / operations;
            let size = site.bytes / site.calls;
            table += &format!("{bytes:10.0} {calls:8.2} {size:11} {address:#11x}  {function}\n");
        }
        Ok(table)
    }
}
