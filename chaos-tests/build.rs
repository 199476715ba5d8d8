//! Lets the tests of this package use more threads than there are processors, because most of them wait.
//! `src/processors.rs` decides how many really run at once.

const THREADS_PER_PROCESSOR: usize = 3;

fn main() {
    let processors = std::thread::available_parallelism().map_or(1, usize::from);
    // Cargo also sets this variable when it runs a test. `--test-threads` overrides it.
    println!("cargo::rustc-env=RUST_TEST_THREADS={}", processors * THREADS_PER_PROCESSOR);
    println!("cargo::rerun-if-changed=build.rs");
}
