//! Reads a JWKS from its file or URL, and determines when to read it again.

use std::{path::Path, time::Duration};

use bytes::Bytes;
use http::{HeaderMap, Request, StatusCode, header};
use tokio::io::AsyncReadExt;

use crate::{
    file_error,
    http_client::{HttpClient, Limits, RequestError},
    jwt::{JwksSource, JwksUrl, key_set::KeySetError},
    text_file::Text,
};

pub(crate) const FETCH_TIMEOUT: Duration = Duration::from_secs(5);

const MAX_JWKS_BYTES: usize = 256 << 10;

/// Cache lifetime of a response without a usable `Cache-Control` header.
const DEFAULT_TTL: Duration = Duration::from_secs(5 * 60);

/// Bounds for the cache lifetime. The maximum limits how long a revoked key stays in use.
const MIN_TTL_SECS: u64 = 60;
const MAX_TTL_SECS: u64 = 10 * 60;

const FILE_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// A JWKS that has been read or downloaded, but not parsed.
pub(super) struct Document {
    pub(super) json: Vec<u8>,
    /// The time until it should be loaded again.
    pub(super) ttl: Duration,
}

/// Why a JWKS could not be read or parsed.
#[derive(Debug, thiserror::Error)]
pub(super) enum LoadError {
    #[error("cannot read the file: {}", file_error::describe(.0))]
    File(#[from] std::io::Error),
    #[error(transparent)]
    Request(#[from] RequestError),
    #[error(
        "{0}; the server's certificate must be signed by a system CA or by a CA in SSL_CERT_FILE"
    )]
    Tls(RequestError),
    #[error(
        "the server returned {0} and redirects are not followed; set jwt.jwks to the final URL"
    )]
    Redirect(StatusCode),
    #[error("the server returned {0}")]
    Status(StatusCode),
    #[error("the file is larger than 256 KiB")]
    TooLarge,
    #[error(transparent)]
    Parse(#[from] KeySetError),
}

impl Document {
    pub(super) async fn fetch(source: &JwksSource) -> Result<Self, LoadError> {
        match source {
            JwksSource::File(path) => Ok(Self {
                json: read_file(path).await?,
                ttl: FILE_POLL_INTERVAL,
            }),
            JwksSource::Url(url) => download(url).await,
        }
    }
}

async fn read_file(path: &Path) -> Result<Vec<u8>, LoadError> {
    let file = tokio::fs::File::open(path).await?;

    // One extra byte shows whether the file exceeds the limit.
    let mut limited = file.take(MAX_JWKS_BYTES as u64 + 1);
    let mut json = Vec::new();
    limited.read_to_end(&mut json).await?;

    if json.len() > MAX_JWKS_BYTES {
        return Err(LoadError::TooLarge);
    }
    Ok(Text::decode(&json).content.into_bytes())
}

async fn download(url: &JwksUrl) -> Result<Document, LoadError> {
    let limits = Limits {
        timeout: FETCH_TIMEOUT,
        max_body_bytes: MAX_JWKS_BYTES,
    };
    let client = HttpClient::new(url.tls.as_ref(), limits);
    let request = Request::get(&url.text)
        .header(header::ACCEPT, "application/jwk-set+json, application/json")
        .body(Bytes::new())
        .map_err(RequestError::from)?;

    let response = match client.send(request).await {
        Ok(response) => response,
        Err(error @ RequestError::Tls(_)) => return Err(LoadError::Tls(error)),
        Err(error) => return Err(LoadError::Request(error)),
    };

    let (head, body) = response.into_parts();
    match head.status {
        StatusCode::OK => Ok(Document {
            json: body.into(),
            ttl: cache_ttl(&head.headers),
        }),
        status if status.is_redirection() => Err(LoadError::Redirect(status)),
        status => Err(LoadError::Status(status)),
    }
}

/// Returns the response's lowest `max-age` (RFC 9111 §5.2.2.1), clamped to the allowed range.
fn cache_ttl(headers: &HeaderMap) -> Duration {
    let lines = headers
        .get_all(header::CACHE_CONTROL)
        .iter()
        .filter_map(|line| line.to_str().ok());
    let directives = lines.flat_map(|line| line.split(','));

    match directives.filter_map(max_age).min() {
        Some(seconds) => Duration::from_secs(seconds.clamp(MIN_TTL_SECS, MAX_TTL_SECS)),
        None => DEFAULT_TTL,
    }
}

/// Returns the seconds to which a `Cache-Control` directive limits caching, if it does. `no-cache`
/// and `no-store` count as zero.
fn max_age(directive: &str) -> Option<u64> {
    let directive = directive.trim().to_ascii_lowercase();
    let (name, argument) = directive.split_once('=').unwrap_or((&directive, ""));
    match name {
        "no-store" | "no-cache" if argument.is_empty() => Some(0),
        "max-age" => argument.trim_matches('"').parse().ok(),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use http::HeaderValue;

    use super::*;
    use crate::jwt::refresh::tests::{JWKS, write};

    #[tokio::test]
    async fn rejects_oversized_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("jwks.json");
        let padded = |length: usize| format!("{JWKS}{}", " ".repeat(length - JWKS.len()));

        write(&dir, &padded(MAX_JWKS_BYTES));
        assert_eq!(read_file(&path).await.unwrap().len(), MAX_JWKS_BYTES);

        write(&dir, &padded(MAX_JWKS_BYTES + 1));
        assert_matches!(read_file(&path).await, Err(LoadError::TooLarge));
    }

    fn ttl_seconds(lines: &[&'static str]) -> u64 {
        let line = |value: &&'static str| (header::CACHE_CONTROL, HeaderValue::from_static(value));
        cache_ttl(&lines.iter().map(line).collect()).as_secs()
    }

    /// The lifetime is between 60 and 600 seconds. Without a valid `max-age`, it is 300 seconds.
    #[test]
    fn ttl_follows_max_age_within_bounds() {
        assert_eq!(ttl_seconds(&[]), 300);
        assert_eq!(ttl_seconds(&["public, max-age=120, must-revalidate"]), 120);
        assert_eq!(ttl_seconds(&["Max-Age=\"120\""]), 120);
        assert_eq!(ttl_seconds(&["max-age=1"]), 60);
        assert_eq!(ttl_seconds(&["max-age=86400"]), 600);
        assert_eq!(ttl_seconds(&["max-age=86400", "no-cache"]), 60);
        assert_eq!(ttl_seconds(&["no-store"]), 60);
        assert_eq!(ttl_seconds(&["max-age=-1"]), 300);
        assert_eq!(ttl_seconds(&["max-age=99999999999999999999"]), 300);
        assert_eq!(ttl_seconds(&["s-maxage=70, max-age=500, max-age=90"]), 90);
    }
}
