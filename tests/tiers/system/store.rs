//! Store tests that need Redis or are slow.

mod capacity;
mod causes;
mod chunked_reads;
mod config_check;
mod disk_faults;
mod duplicates;
mod index;
mod postgres;
mod redis;
mod redis_faults;
mod remedies;
mod rolling_deploy;
mod store_id;
mod topologies;
mod two_stores;

use std::sync::Arc;

use oncegate::internal::store::Credentials;

use crate::{
    conformance::fixtures::{Claim, Location, RedisServer, Store, address_of, open},
    support::redis::key_beside,
};

/// Selects the stores on which this binary runs the conformance tests in `conformance`.
macro_rules! store_tests {
    (cluster: $($test:ident),* $(,)?) => {
        $crate::conformance::tests_on_store!(redis_cluster_shared: $($test),*);
    };
    (encrypted: $($test:ident),* $(,)?) => {
        $crate::conformance::tests_on_store!(redis_encrypted: $($test),*);
        $crate::conformance::tests_on_store!(postgres_encrypted: $($test),*);
    };
    ($($test:ident),* $(,)?) => {
        $crate::conformance::tests_on_store!(redis: $($test),*);
        $crate::conformance::tests_on_store!(redis_shared: $($test),*);
        $crate::conformance::tests_on_store!(postgres: $($test),*);
        $crate::conformance::tests_on_store!(postgres_shared: $($test),*);
    };
}
pub(crate) use store_tests;

async fn open_redis(server: &RedisServer) -> Arc<Store> {
    open(Location::Redis(address_of(server))).await.unwrap()
}

fn redis_key(claim: &Claim) -> String {
    let id = claim.id.to_string();
    key_beside("test", &id, &id)
}

/// The documented ACL permissions.
const REQUIRED_ACL: &str =
    "+ping +info +select +get +mget +getrange +strlen +set +del +pttl +eval +evalsha +scan";

fn set_user(server: &RedisServer, name: &str, permissions: &str) {
    let rule =
        format!("ACL SETUSER {name} reset on >secret ~test:* resetchannels -@all {permissions}");
    let args: Vec<&str> = rule.split(' ').collect();
    assert_eq!(server.command(&args), "+OK\r\n");
}

fn test_credentials() -> Credentials {
    Credentials {
        username: Some("oncegate".to_owned()),
        password: Some("secret".to_owned()),
    }
}
