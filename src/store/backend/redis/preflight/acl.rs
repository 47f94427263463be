//! The Redis ACL permissions that oncegate needs, and a test of them that has no side effects.

use redis::{RedisError, Value, aio::MultiplexedConnection, pipe};

use crate::store::backend::redis::{
    conn::{
        connect::ConnectOptions,
        errors::{self, TopologyKind},
    },
    partition::Partition,
};

/// A Redis command that oncegate uses.
#[derive(Debug)]
pub(crate) struct Permission {
    /// The name in `ACL SETUSER`.
    pub(crate) name: &'static str,
    pub(crate) need: Need,
    /// A command that needs the permission. Empty if connecting already tests it.
    test: &'static [&'static str],
}

/// When a permission is needed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Need {
    Always,
    /// Only to list and count records.
    Listing,
    Replicas,
    Cluster,
}

/// Stands for a key that does not exist.
const KEY: &str = "KEY";

/// In the order of `docs/guides/redis.md`.
static PERMISSIONS: [Permission; 24] = [
    Permission {
        name: "ping",
        need: Need::Always,
        test: &["PING"],
    },
    Permission {
        name: "info",
        need: Need::Always,
        test: &[],
    },
    Permission {
        name: "select",
        need: Need::Always,
        test: &[],
    },
    Permission {
        name: "get",
        need: Need::Always,
        test: &["GET", KEY],
    },
    Permission {
        name: "mget",
        need: Need::Always,
        test: &["MGET", KEY],
    },
    Permission {
        name: "getrange",
        need: Need::Always,
        test: &["GETRANGE", KEY, "0", "0"],
    },
    Permission {
        name: "strlen",
        need: Need::Always,
        test: &["STRLEN", KEY],
    },
    Permission {
        name: "set",
        need: Need::Always,
        test: &["SET", KEY, "", "XX", "PX", "1"],
    },
    Permission {
        name: "del",
        need: Need::Always,
        test: &["DEL", KEY],
    },
    Permission {
        name: "pttl",
        need: Need::Always,
        test: &["PTTL", KEY],
    },
    Permission {
        name: "eval",
        need: Need::Always,
        test: &["EVAL", "return 1", "1", KEY],
    },
    Permission {
        name: "evalsha",
        need: Need::Always,
        test: &["EVALSHA", "no such script", "1", KEY],
    },
    Permission {
        name: "scan",
        need: Need::Listing,
        test: &["SCAN", "0", "MATCH", KEY, "COUNT", "1"],
    },
    Permission {
        name: "zadd",
        need: Need::Listing,
        test: &["ZADD", KEY, "XX", "0", ""],
    },
    Permission {
        name: "zrem",
        need: Need::Listing,
        test: &["ZREM", KEY, ""],
    },
    Permission {
        name: "zrange",
        need: Need::Listing,
        test: &["ZRANGE", KEY, "0", "0"],
    },
    Permission {
        name: "zinter",
        need: Need::Listing,
        test: &["ZINTER", "1", KEY],
    },
    Permission {
        name: "zunion",
        need: Need::Listing,
        test: &["ZUNION", "1", KEY],
    },
    Permission {
        name: "wait",
        need: Need::Replicas,
        test: &["WAIT", "0", "1"],
    },
    Permission {
        name: "asking",
        need: Need::Cluster,
        test: &["ASKING"],
    },
    Permission {
        name: "cluster|slots",
        need: Need::Cluster,
        test: &["CLUSTER", "SLOTS"],
    },
    Permission {
        name: "cluster|info",
        need: Need::Cluster,
        test: &["CLUSTER", "INFO"],
    },
    Permission {
        name: "cluster|nodes",
        need: Need::Cluster,
        test: &["CLUSTER", "NODES"],
    },
    Permission {
        name: "cluster|countkeysinslot",
        need: Need::Cluster,
        test: &["CLUSTER", "COUNTKEYSINSLOT", "0"],
    },
];

/// The result of [`test()`].
#[derive(Debug, Default)]
pub(crate) struct TestResult {
    /// The commands that are forbidden or unsupported, each with its error message.
    pub(crate) denied: Vec<(&'static Permission, String)>,
    /// Set if Redis temporarily accepts only reads.
    pub(crate) write_error: Option<String>,
}

/// Returns the permissions required with these settings.
pub(crate) fn required(options: &ConnectOptions) -> impl Iterator<Item = &'static Permission> {
    PERMISSIONS
        .iter()
        .filter(|permission| match permission.need {
            Need::Always | Need::Listing => true,
            Need::Replicas => options.wait_replicas > 0,
            Need::Cluster => options.kind == TopologyKind::Cluster,
        })
}

/// Tests `permissions` in one round trip. Redis checks a permission before it redirects a command,
/// so any node will do.
pub(crate) async fn test(
    connection: &mut MultiplexedConnection,
    options: &ConnectOptions,
    permissions: impl Iterator<Item = &'static Permission>,
) -> Result<TestResult, RedisError> {
    let permissions: Vec<_> = permissions
        .filter(|permission| !permission.test.is_empty())
        .collect();
    let (key, mut commands) = (Partition::new(&options.namespace, 0).key("test"), pipe());
    for Permission { test, .. } in &permissions {
        let arguments = test[1..]
            .iter()
            .map(|argument| if *argument == KEY { &*key } else { argument });
        commands.cmd(test[0]).arg(Vec::from_iter(arguments));
    }
    if options.kind == TopologyKind::Cluster {
        // A redirected `SET` does not show whether this node accepts writes, but a script that has
        // no keys does.
        commands
            .cmd("EVAL")
            .arg("#!lua flags=allow-oom\nreturn 1")
            .arg(0);
    }
    let mut result = TestResult::default();
    for (index, reply) in connection
        .send_packed_commands(&commands, 0, commands.len())
        .await?
        .into_iter()
        .enumerate()
    {
        let Value::ServerError(error) = reply else {
            continue;
        };
        match (
            errors::rejection_message(&error.into()),
            permissions.get(index),
        ) {
            (Some(text), _) if errors::is_write_blocked(&text) => result.write_error = Some(text),
            (Some(text), Some(permission)) if errors::is_permission_error(&text) => {
                result.denied.push((permission, text))
            }
            // Other errors, such as redirects or a full memory, are unrelated to permissions.
            _ => {}
        }
    }
    Ok(result)
}

/// Returns a hint with the `ACL SETUSER` command that grants all required permissions.
pub(crate) fn setuser_hint(options: &ConnectOptions) -> String {
    let rules: String = required(options)
        .map(|permission| format!(" +{}", permission.name))
        .collect();
    format!(
        "Required permissions: ACL SETUSER oncegate on >PASSWORD ~{}:* resetchannels -@all{rules}",
        options.namespace
    )
}
