//! Classifies Redis errors by whether the command may have been applied, and adds remedies for
//! operators.
//!
//! | Error | Was the command applied? | Result |
//! |---|---|---|
//! | A refusal: one in [`REFUSAL_CODES`] or [`REFUSAL_PREFIXES`] | No | `Refused` |
//! | `WRONGTYPE`: the key holds another type of value | No | `Corrupt` |
//! | A timeout, or any other error | Perhaps | `Indeterminate` |
//!
//! Redis makes a refusal before it runs the command. A script can be rejected halfway, but the
//! one that writes records (`write.lua`) changes the record last, so that is unchanged too.

use oncegate_core::idempotency::record::codec::DecodeError;
use redis::{ErrorKind, FromRedisValue, RedisError, Value};

use crate::store::{
    StoreError,
    error::{Refusal, RefusalCause, RefusalKind},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TopologyKind {
    Standalone,
    Sentinel,
    Cluster,
}

/// The error codes that prove that a command was not applied, as `(code, remedy)`.
const REFUSAL_CODES: [(&str, &str); 21] = [
    (
        "OOM",
        "Redis is full: raise maxmemory with CONFIG SET and in its configuration",
    ),
    (
        "MISCONF",
        "Redis cannot write to disk: check its log, free space and data directory permissions",
    ),
    (
        "READONLY",
        "this Redis is a replica: point store.url at the primary",
    ),
    (
        "MASTERDOWN",
        "this Redis is a disconnected replica: point store.url at the primary",
    ),
    (
        "LOADING",
        "Redis is still loading its data: wait for it to finish",
    ),
    (
        "NOREPLICAS",
        "fewer replicas are connected than min-replicas-to-write requires: restore the replicas",
    ),
    (
        "BUSY",
        "a long-running script is blocking Redis: find the client that runs it",
    ),
    (
        "NOAUTH",
        "Redis requires a password: set store.password, or add it to store.url",
    ),
    (
        "WRONGPASS",
        "Redis rejected the login: correct store.password, or the username or password in \
         store.url, where `/`, `@` and `:` must be percent-encoded",
    ),
    (
        "NOPERM",
        "the Redis user in store.url lacks a permission: grant it with ACL SETUSER and in Redis's \
         configuration",
    ),
    (
        "NOSCRIPT",
        "the Redis script cache was flushed twice in quick succession",
    ),
    (
        "CLUSTERDOWN",
        "the Redis cluster is not currently serving this key",
    ),
    // Only a cluster node sends these three.
    ("MOVED", UNEXPECTED_CLUSTER_NODE),
    ("ASK", UNEXPECTED_CLUSTER_NODE),
    ("TRYAGAIN", UNEXPECTED_CLUSTER_NODE),
    (
        "CROSSSLOT",
        "a command used keys in different slots; this is a bug in oncegate, please report it",
    ),
    (
        "NOPROTO",
        "the server does not support the Redis 7 protocol",
    ),
    (
        "DENIED",
        "Redis is in protected mode: set a Redis password or `protected-mode no`, with CONFIG SET \
         and in its configuration",
    ),
    ("EXECABORT", "Redis aborted a transaction"),
    (
        "UNKILLABLE",
        "a long-running script is blocking Redis: find the client that runs it",
    ),
    ("NOTBUSY", "Redis has no running script to stop"),
];

/// The remedy for reaching a cluster node through a URL for a single primary.
pub(crate) const UNEXPECTED_CLUSTER_NODE: &str = "this Redis is a cluster node: use \
     redis+cluster:// in store.url, or rediss+cluster:// with TLS";

/// The error for a proxy, or for another implementation of the protocol.
pub(crate) const NOT_REDIS: &str = "the server is not Redis or Valkey, and is not supported";

const SCRIPT_PERMISSION: &str = "the Redis user in store.url lacks a permission";

pub(crate) const TOO_MANY_CLIENTS: &str = "max number of clients";

/// The `ERR` replies that prove that a command was not applied, as `(start of the text, remedy)`.
///
/// `ERR` is Redis's generic code, so only the text tells such errors apart. An `ERR` with any other
/// text may come from a proxy in front of Redis, which may have forwarded the command.
const REFUSAL_PREFIXES: [(&str, &str); 9] = [
    (
        TOO_MANY_CLIENTS,
        "raise maxclients in Redis with CONFIG SET and in its configuration, or close unused \
         client connections",
    ),
    ("The user executing the script can't", SCRIPT_PERMISSION),
    // Valkey and newer versions of Redis word a script's missing permission like this.
    ("ACL failure in script", SCRIPT_PERMISSION),
    (
        "unknown command",
        "unsupported command: Redis 7.0 or later with scripting is required",
    ),
    (
        "unknown subcommand",
        "unsupported command: Redis 7.0 or later is required",
    ),
    (
        "syntax error",
        "unsupported SET option: Redis 7.0 or later is required",
    ),
    ("invalid expire time", "check the clock on the Redis host"),
    (
        "invalid DB index",
        "the database number in store.url does not exist",
    ),
    (
        "DB index is out of range",
        "the database number in store.url does not exist",
    ),
];

pub(crate) fn to_store_error(error: RedisError) -> StoreError {
    if error.code() == Some("WRONGTYPE") {
        let cause = DecodeError::Corrupt("the Redis key holds a non-string value");
        return StoreError::Corrupt(cause);
    }

    match to_refusal(&error) {
        Some(refusal) => StoreError::Refused(refusal),
        None if error.is_io_error() => StoreError::no_reply(error.to_string()),
        None => StoreError::Indeterminate(error.into()),
    }
}

/// Converts a refusal into a [`Refusal`] with the message `CODE: remedy (detail)`. Returns `None`
/// for any other error.
pub(in crate::store) fn to_refusal(error: &RedisError) -> Option<Refusal> {
    let code = error.code()?;
    let detail = error.detail().unwrap_or_default();

    let remedy = if code == "ERR" {
        remedy_for_detail(detail)?
    } else {
        remedy_for_code(code)?
    };

    let message = if detail.is_empty() {
        format!("{code}: {remedy}")
    } else {
        format!("{code}: {remedy} ({detail})")
    };
    Some(Refusal {
        kind: refusal_kind(code),
        cause: refusal_cause(code, detail),
        message,
    })
}

/// Replaces the server's reply to a failed login with a fixed text, because the reply can repeat
/// the password. Returns any other error unchanged.
///
/// The code becomes `WRONGPASS`, unless the server is busy, full or in protected mode.
pub(super) fn without_login_reply(error: RedisError) -> RedisError {
    if error.kind() != ErrorKind::AuthenticationFailed {
        return error;
    }

    let reply = error.detail().unwrap_or_default();
    let (code, detail) = match error.code() {
        Some(code @ ("DENIED" | "LOADING" | "BUSY")) => (code, None),
        Some("ERR") if reply.starts_with(TOO_MANY_CLIENTS) => {
            ("ERR", Some("max number of clients reached"))
        }
        Some("ERR") if reply.starts_with("unknown command") => (
            "WRONGPASS",
            Some("the server has no AUTH command, so remove the password"),
        ),
        Some("ERR") if reply.contains("without any password configured") => (
            "WRONGPASS",
            Some("the server expects no password, so remove it"),
        ),
        Some(_) | None => ("WRONGPASS", None),
    };
    redis::make_extension_error(code.to_owned(), detail.map(str::to_owned))
}

fn refusal_kind(code: &str) -> RefusalKind {
    match code {
        "NOPERM" => RefusalKind::DeniedByAcl,
        // `ERR` stands for every entry of `REFUSAL_PREFIXES`. Most of them mean that a command is
        // forbidden or unsupported. The others, such as too many clients, get this kind too.
        "NOAUTH" | "ERR" => RefusalKind::NotAllowed,
        "OOM" => RefusalKind::OutOfMemory,
        "NOREPLICAS" | "MISCONF" => RefusalKind::WritesBlocked,
        "READONLY" | "MASTERDOWN" => RefusalKind::Demoted,
        "NOSCRIPT" => RefusalKind::UnknownScript,
        _ => RefusalKind::Other,
    }
}

fn refusal_cause(code: &str, detail: &str) -> RefusalCause {
    match code {
        "NOAUTH" | "WRONGPASS" | "DENIED" => RefusalCause::Login,
        "NOPERM" => RefusalCause::Permission,
        "ERR" if remedy_for_detail(detail) == Some(SCRIPT_PERMISSION) => RefusalCause::Permission,
        "ERR" if detail.starts_with(TOO_MANY_CLIENTS) => RefusalCause::TooManyConnections,
        "LOADING" | "CLUSTERDOWN" | "BUSY" => RefusalCause::NotReady,
        "OOM" => RefusalCause::Full,
        "MISCONF" => RefusalCause::DiskFailure,
        "READONLY" | "MASTERDOWN" => RefusalCause::ReadOnly,
        "NOREPLICAS" => RefusalCause::MissingReplicas,
        _ => RefusalCause::Other,
    }
}

fn remedy_for_code(code: &str) -> Option<&'static str> {
    let (_, remedy) = REFUSAL_CODES.iter().find(|(known, _)| *known == code)?;
    Some(remedy)
}

fn remedy_for_detail(detail: &str) -> Option<&'static str> {
    let (_, remedy) = REFUSAL_PREFIXES
        .iter()
        .find(|(prefix, _)| detail.starts_with(prefix))?;
    Some(remedy)
}

/// Returns the text of `error` without the name of its kind, such as ` - Client`, which the `redis`
/// crate adds and which means nothing to an operator.
pub(crate) fn describe(error: &RedisError) -> String {
    let kind = format!(" - {:?}", error.kind());
    error.to_string().replacen(&kind, "", 1)
}

/// Returns whether the server accepted the connection and then closed it.
pub(crate) fn was_dropped(error: &RedisError) -> bool {
    error.is_connection_dropped() && !error.is_connection_refusal()
}

/// Returns the error for a server that `symptom` shows not to be Redis.
pub(crate) fn not_redis(symptom: String) -> RedisError {
    (ErrorKind::InvalidClientConfig, NOT_REDIS, symptom).into()
}

pub(crate) fn convert<T: FromRedisValue>(reply: Value) -> Result<T, StoreError> {
    redis::from_redis_value(reply).map_err(|_| unexpected_reply())
}

/// Returns the error for a reply of the wrong shape. It is indeterminate, because the reply may
/// come from a proxy in front of Redis.
pub(crate) fn unexpected_reply() -> StoreError {
    StoreError::Indeterminate("unexpected Redis reply".into())
}

pub(crate) fn timed_out() -> StoreError {
    StoreError::no_reply("no reply within store.timeout")
}

/// Returns whether an error in connecting to a server, or in checking it, points to a wrong
/// configuration. Examples are a wrong password, and a `store.url` that names a replica
/// (`READONLY`) or names a cluster node as a single server (`MOVED`).
pub(crate) fn is_misconfiguration(error: &RedisError) -> bool {
    match error.code() {
        Some("NOAUTH" | "WRONGPASS" | "NOPERM" | "DENIED" | "NOPROTO" | "READONLY" | "MOVED") => {
            true
        }
        Some("ERR") => {
            let detail = error.detail().unwrap_or_default();
            let is_refusal = remedy_for_detail(detail).is_some();
            let is_transient = detail.starts_with(TOO_MANY_CLIENTS);
            is_refusal && !is_transient
        }
        Some(_) | None => false,
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    /// Parses a RESP error line.
    fn error(line: &str) -> RedisError {
        match redis::parse_redis_value(format!("{line}\r\n").as_bytes()) {
            Ok(Value::ServerError(error)) => error.into(),
            other => panic!("{line}: {other:?}"),
        }
    }

    /// Returns the message for a RESP error line, which must be classified as refused.
    #[track_caller]
    fn refusal(line: &str) -> String {
        let StoreError::Refused(refusal) = to_store_error(error(line)) else {
            panic!("{line} was not classified as refused")
        };
        refusal.message
    }

    #[test]
    fn known_codes_are_rejections_with_remedy() {
        for (code, remedy) in REFUSAL_CODES {
            let text = refusal(&format!("-{code} server detail"));
            assert_eq!(text, format!("{code}: {remedy} (server detail)"));
        }

        for (prefix, remedy) in REFUSAL_PREFIXES {
            let text = refusal(&format!("-ERR {prefix} and more"));
            assert_eq!(text, format!("ERR: {remedy} ({prefix} and more)"));
        }
    }

    #[test]
    fn real_redis_errors_are_recognized() {
        for line in [
            "-OOM command not allowed when used memory > 'maxmemory'.",
            "-MISCONF Redis is configured to save RDB snapshots, but it's currently unable to \
             persist to disk.",
            "-READONLY You can't write against a read only replica.",
            "-LOADING Redis is loading the dataset in memory",
            "-NOREPLICAS Not enough good replicas to write.",
            "-BUSY Redis is busy running a script. You can only call SCRIPT KILL or SHUTDOWN \
             NOSAVE.",
            "-NOAUTH Authentication required.",
            "-NOPERM this user has no permissions to run the 'eval' command",
            "-ERR max number of clients reached",
            "-ERR unknown command 'EVALSHA', with args beginning with: ",
            "-ERR ACL failure in script: User oncegate has no permissions to run the 'getrange' \
             command",
            "-ERR The user executing the script can't run this command or subcommand script: 0c2d, \
             on @user_script:23.",
        ] {
            let classified = to_store_error(error(line));
            assert_matches!(classified, StoreError::Refused(_), "{line}");
        }
    }

    #[test]
    fn unrecognized_errors_are_indeterminate() {
        for line in [
            "-ERR upstream failure",
            "-ERR no upstream host",
            "-ERR user_script:12: attempt to index a nil value script: 0c2d, on @user_script:12.",
            "-UNBLOCKED force unblock from blocking operation, instance state changed",
            "-WHATEVER comes in the next version",
        ] {
            let classified = to_store_error(error(line));
            assert_matches!(classified, StoreError::Indeterminate(_), "{line}");
        }

        let broken_pipe = std::io::Error::from(std::io::ErrorKind::BrokenPipe);
        let classified = to_store_error(broken_pipe.into());
        assert_matches!(classified, StoreError::Indeterminate(_));
    }

    #[test]
    fn wrongtype_is_corrupt() {
        let line = "-WRONGTYPE Operation against a key holding the wrong kind of value";

        let classified = to_store_error(error(line));

        assert_matches!(classified, StoreError::Corrupt(_));
    }

    #[test]
    fn transient_errors_are_not_misconfiguration() {
        for line in [
            "-NOAUTH Authentication required.",
            "-WRONGPASS no",
            "-NOPERM no",
            "-ERR invalid DB index",
        ] {
            assert!(is_misconfiguration(&error(line)), "{line}");
        }

        for line in [
            "-LOADING wait",
            "-ERR max number of clients reached",
            "-BUSY wait",
            "-OOM full",
            "-ERR upstream failure",
        ] {
            assert!(!is_misconfiguration(&error(line)), "{line}");
        }
    }

    #[test]
    fn missing_detail_is_omitted() {
        let message = refusal("-WRONGPASS");

        assert!(message.starts_with("WRONGPASS: "), "{message}");
        assert!(!message.ends_with("()"), "{message}");
    }
}
