//! The Redis ACL permissions that oncegate needs, and a test of them that has no side effects.
//!
//! The test sends one harmless command for each permission, and looks for errors that deny it. It
//! also finds out whether the node accepts writes at present.

use redis::{Cmd, Pipeline, RedisError, Value, aio::MultiplexedConnection, pipe};

use crate::store::{
    backend::redis::{
        conn::{
            connect::ConnectOptions,
            errors::{self, TopologyKind},
        },
        partition::Partition,
    },
    error::{Refusal, RefusalKind},
};

#[derive(Debug)]
pub(crate) struct Permission {
    /// The name in `ACL SETUSER`.
    pub(crate) name: &'static str,
    pub(crate) required_for: RequiredFor,
    /// A command that needs the permission, with its arguments. It is empty if opening a connection
    /// already uses the permission.
    test_command: &'static [&'static str],
}

impl Permission {
    const fn new(
        name: &'static str,
        required_for: RequiredFor,
        test_command: &'static [&'static str],
    ) -> Self {
        Self {
            name,
            required_for,
            test_command,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RequiredFor {
    Everything,
    /// Only to list and count records.
    Listing,
    /// Only with `store.wait_replicas`.
    Replicas,
    /// Only with Redis Cluster.
    Cluster,
}

/// A placeholder in a test command, which is replaced by the name of a key that does not exist.
const KEY: &str = "KEY";

/// A script with the flags of the real ones. Redis treats it as a write.
const SCRIPT: &str = "#!lua flags=allow-oom\nreturn 1";

/// All permissions, in the order of `docs/reference/redis.md`.
///
/// `SET` and `ZADD` change nothing, because `XX` lets them update only what already exists.
static PERMISSIONS: [Permission; 24] = [
    Permission::new("ping", RequiredFor::Everything, &["PING"]),
    Permission::new("info", RequiredFor::Everything, &[]),
    Permission::new("select", RequiredFor::Everything, &[]),
    Permission::new("get", RequiredFor::Everything, &["GET", KEY]),
    Permission::new("mget", RequiredFor::Everything, &["MGET", KEY]),
    Permission::new(
        "getrange",
        RequiredFor::Everything,
        &["GETRANGE", KEY, "0", "0"],
    ),
    Permission::new("strlen", RequiredFor::Everything, &["STRLEN", KEY]),
    Permission::new(
        "set",
        RequiredFor::Everything,
        &["SET", KEY, "", "XX", "PX", "1"],
    ),
    Permission::new("del", RequiredFor::Everything, &["DEL", KEY]),
    Permission::new("pttl", RequiredFor::Everything, &["PTTL", KEY]),
    Permission::new("eval", RequiredFor::Everything, &["EVAL", SCRIPT, "1", KEY]),
    Permission::new(
        "evalsha",
        RequiredFor::Everything,
        &["EVALSHA", "no such script", "1", KEY],
    ),
    Permission::new(
        "scan",
        RequiredFor::Listing,
        &["SCAN", "0", "MATCH", KEY, "COUNT", "1"],
    ),
    Permission::new("zadd", RequiredFor::Listing, &["ZADD", KEY, "XX", "0", ""]),
    Permission::new("zrem", RequiredFor::Listing, &["ZREM", KEY, ""]),
    Permission::new("zrange", RequiredFor::Listing, &["ZRANGE", KEY, "0", "0"]),
    Permission::new("zinter", RequiredFor::Listing, &["ZINTER", "1", KEY]),
    Permission::new("zunion", RequiredFor::Listing, &["ZUNION", "1", KEY]),
    Permission::new("wait", RequiredFor::Replicas, &["WAIT", "0", "1"]),
    Permission::new("asking", RequiredFor::Cluster, &["ASKING"]),
    Permission::new("cluster|slots", RequiredFor::Cluster, &["CLUSTER", "SLOTS"]),
    Permission::new("cluster|info", RequiredFor::Cluster, &["CLUSTER", "INFO"]),
    Permission::new("cluster|nodes", RequiredFor::Cluster, &["CLUSTER", "NODES"]),
    Permission::new(
        "cluster|countkeysinslot",
        RequiredFor::Cluster,
        &["CLUSTER", "COUNTKEYSINSLOT", "0"],
    ),
];

#[derive(Debug, Default)]
pub(crate) struct TestResult {
    pub(crate) denied: Vec<Denial>,
    /// The error, if Redis accepts only reads because it lacks replicas or cannot write to disk.
    pub(crate) write_error: Option<String>,
}

/// A command that is forbidden or unsupported.
#[derive(Debug)]
pub(crate) struct Denial {
    pub(crate) permission: &'static Permission,
    pub(super) refusal: Refusal,
}

pub(crate) fn required(options: &ConnectOptions) -> impl Iterator<Item = &'static Permission> {
    PERMISSIONS
        .iter()
        .filter(|permission| match permission.required_for {
            RequiredFor::Everything | RequiredFor::Listing => true,
            RequiredFor::Replicas => options.wait_replicas > 0,
            RequiredFor::Cluster => options.kind == TopologyKind::Cluster,
        })
}

/// Tests `permissions` in one round trip. Redis checks a permission before it redirects a command,
/// so any node will do.
///
/// # Errors
/// Fails if the connection does, or if the server does not support script flags.
pub(crate) async fn test(
    connection: &mut MultiplexedConnection,
    options: &ConnectOptions,
    permissions: impl Iterator<Item = &'static Permission>,
) -> Result<TestResult, RedisError> {
    let testable: Vec<_> = permissions
        .filter(|permission| !permission.test_command.is_empty())
        .collect();
    let commands = test_commands(&testable, options);
    let replies = connection
        .send_packed_commands(&commands, 0, commands.len())
        .await?;

    // The reply at each index belongs to the permission at that index of `testable`. In a cluster,
    // the last reply is that of the extra write test, which has no permission.
    let mut result = TestResult::default();
    for (index, reply) in replies.into_iter().enumerate() {
        let Value::ServerError(error) = reply else {
            continue;
        };
        let error = RedisError::from(error);
        let Some(refusal) = errors::to_refusal(&error) else {
            let is_script = testable
                .get(index)
                .is_none_or(|tested| tested.name == "eval");
            let detail = error.detail().unwrap_or_default();
            // Early releases of Redis 7.0 refuse a script on a replica with `ERR`, not `READONLY`.
            if is_script && error.code() == Some("ERR") && !detail.contains("replica") {
                return Err(errors::not_redis(format!(
                    "it cannot run a script with flags ({detail})"
                )));
            }
            continue;
        };

        // Any other error, such as an unknown script or a full memory, is not a denial.
        if refusal.kind == RefusalKind::WritesBlocked {
            result.write_error = Some(refusal.message);
        } else if refusal.is_permission_error()
            && let Some(permission) = testable.get(index)
        {
            result.denied.push(Denial {
                permission,
                refusal,
            });
        }
    }
    Ok(result)
}

/// Returns the test command of each permission, in order. In a cluster, a test of whether the node
/// accepts writes follows.
fn test_commands(permissions: &[&Permission], options: &ConnectOptions) -> Pipeline {
    let absent_key = Partition::new(&options.namespace, 0).key("test");

    let mut commands = pipe();
    for permission in permissions {
        let mut command = Cmd::new();
        for word in permission.test_command {
            match *word {
                KEY => command.arg(&absent_key),
                literal => command.arg(literal),
            };
        }
        commands.add_command(command);
    }

    if options.kind == TopologyKind::Cluster {
        // The test's `SET` is redirected if another node has its key, and then does not show
        // whether this node accepts writes. A script without keys is never redirected.
        let key_count = 0;
        commands.cmd("EVAL").arg(SCRIPT).arg(key_count);
    }
    commands
}

/// Returns a hint with the `ACL SETUSER` command that grants all required permissions.
pub(crate) fn setuser_hint(options: &ConnectOptions) -> String {
    let rules: String = required(options)
        .map(|permission| format!(" +{}", permission.name))
        .collect();
    format!(
        "Grant these permissions, also in Redis's configuration: \
         ACL SETUSER oncegate on >PASSWORD ~{}:* resetchannels -@all{rules}",
        options.namespace
    )
}
