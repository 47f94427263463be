//! Lets a synchronous command wait for async code.

use std::mem::DropGuard;

use tokio::runtime::{Builder, Runtime};

use super::error::CliError;

/// A single-threaded runtime. Its tasks run only during [`Runtime::block_on`].
pub(super) type CommandRuntime = DropGuard<Runtime, fn(Runtime)>;

pub(super) fn runtime() -> Result<CommandRuntime, CliError> {
    let runtime = Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| CliError::failed(format!("cannot start the async runtime: {error}")))?;

    // Dropping the runtime instead would wait for a pending DNS lookup.
    Ok(DropGuard::new(runtime, Runtime::shutdown_background))
}

/// Runs `future` on a new [`runtime`].
pub(super) fn block_on<T>(future: impl Future<Output = T>) -> Result<T, CliError> {
    Ok(runtime()?.block_on(future))
}
