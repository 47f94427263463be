//! The `oncegate` binary's entry point.

use std::process::ExitCode;

use mimalloc::MiMalloc;
use oncegate::Cli;

/// A request makes about 100 allocations, many of them too large for glibc's per-thread cache.
#[global_allocator]
static ALLOCATOR: MiMalloc = MiMalloc;

fn main() -> ExitCode {
    Cli::run().into()
}
