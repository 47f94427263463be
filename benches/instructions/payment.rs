//! The usual payment that `benches/payment` defines: its request and its response, with the file
//! from `oncegate init`.

use std::{fs, net::SocketAddr, path::Path};

use base64::prelude::{BASE64_STANDARD, Engine as _};

use crate::Result;

const REQUEST: &str = include_str!("../payment/request.http");
const RESPONSE: &str = include_str!("../payment/response.http");
const CONFIGURATION: &str = include_str!("../../src/cli/init/oncegate.toml");

pub(crate) fn request(run: u16, key: u32) -> String {
    let end_of_head = format!("\nIdempotency-Key: 8e03978e-{run:04x}-43e8-bc93-{key:012}\n\n");
    with_crlf(&REQUEST.replace("\n\n", &end_of_head))
}

pub(crate) fn response() -> String {
    with_crlf(RESPONSE)
}

/// The body is one line, so only the head changes.
fn with_crlf(message: &str) -> String {
    message.trim_end().replace('\n', "\r\n")
}

/// Returns the enforcing starter file without its lookup, with local addresses, and with timeouts
/// that suit Valgrind. It has a namespace of its own, because the other workloads use the same
/// Redis without a `hash_key`.
pub(crate) fn configuration(upstream: SocketAddr, store_url: &str) -> String {
    let store =
        format!("[store]\nurl = \"{store_url}\"\nnamespace = \"payments\"\ntimeout = \"30s\"");
    CONFIGURATION
        .replace("\nscope =", "\n# scope =")
        .replace("\nforward_auth =", "\n# forward_auth =")
        .replace("mode = \"shadow\"", "mode = \"enforce\"")
        .replace("127.0.0.1:9000", &upstream.to_string())
        .replace("[defaults]", "[defaults]\nlease = \"10m\"")
        .replace("[store]", &store)
        + "[server]\nlisten = \"127.0.0.1:0\"\ntrusted_proxies = [\"127.0.0.1/32\"]\n"
        + "[admin]\nlisten = \"127.0.0.1:0\"\n"
}

/// Writes the two keys that the file reads from its directory.
pub(crate) fn write_keys(directory: &Path) -> Result<()> {
    for (name, first) in [("oncegate.key", 0), ("oncegate-hash.key", 32)] {
        let key: Vec<u8> = (first..first + 32).collect();
        fs::write(directory.join(name), BASE64_STANDARD.encode(key))?;
    }
    Ok(())
}
