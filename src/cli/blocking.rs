//! Lets a synchronous command wait for async code.

use super::error::CliError;

/// Runs `future` on a new single-threaded runtime.
pub(super) fn block_on<T>(future: impl Future<Output = T>) -> Result<T, CliError> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| CliError::failed(format!("cannot start the async runtime: {error}")))?;

    let output = runtime.block_on(future);

    // Dropping the runtime instead would wait for a pending DNS lookup.
    runtime.shutdown_background();
    Ok(output)
}
