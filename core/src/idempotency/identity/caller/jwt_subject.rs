//! Finds the user in the payload of an unverified JWT that has no usable `sub`.

use std::sync::LazyLock;

use regex::Regex;
use serde_json::Value;

/// Names of claims that identify a user, in order of preference and spelled as in
/// [`FlatClaim::name`].
///
/// `id` sometimes identifies the token instead of the user, so it comes after the unambiguous
/// names. It comes before names such as `account`, whose value several users may share.
/// Frozen: see `docs/upgrading.md`.
#[rustfmt::skip]
const USER_NAMES: &[&str] = &[
    "sub", "subject", "user", "uid", "usr", "identity", "nameid", "nameidentifier", "oid",
    "principal", "member", "employee", "adminid", "login", "preferredusername", "uniquename", "upn",
    "email", "emailaddress", "phone", "id", "pk", "customer", "account", "acct", "merchant",
    "partner", "name", "accesskey", "apikey", "device", "client", "cid", "azp", "app",
    "application", "service", "u", "data",
];

/// Names of claims within which user IDs are unique. Frozen: see `docs/upgrading.md`.
const TENANT_NAMES: &[&str] = &[
    "tenant",
    "org",
    "organization",
    "organisation",
    "company",
    "workspace",
];

/// Words that may follow a name, as in `user_id` or `{"user": {"id": 7}}`, in order of preference.
/// The empty word stands for the name alone. Frozen: see `docs/upgrading.md`.
const QUALIFIERS: &[&str] = &[
    "id", "uuid", "uid", "guid", "pk", "", "no", "number", "ref", "name", "login", "email",
];

/// Objects whose members are treated as top-level claims. Frozen: see `docs/upgrading.md`.
const WRAPPERS: &[&str] = &[
    "data", "payload", "claims", "context", "sub", "identity", "userinfo",
];

/// The most claims that are examined, which bounds the work for a hostile token.
/// Frozen: see `docs/upgrading.md`.
const MAX_CLAIMS: usize = 128;
/// Frozen: see `docs/upgrading.md`.
const MAX_NAME_BYTES: usize = 64;

/// A string or number at any depth of a token's payload.
struct FlatClaim {
    /// The lowercase letters and digits of the path to the value, so `{"user": {"id": 7}}` and
    /// `{"user_id": 7}` both have the name `userid`.
    name: String,
    value: String,
}

impl FlatClaim {
    /// If the claim's name is `stem` followed by one of the [`QUALIFIERS`], returns the position of
    /// that qualifier.
    fn qualifier_rank(&self, stem: &str) -> Option<usize> {
        let suffix = self.name.strip_prefix(stem)?;
        QUALIFIERS.iter().position(|qualifier| *qualifier == suffix)
    }
}

/// Returns a substitute for `sub`, made of the user's ID and the tenant if there is one. The
/// substitute should be equal in all tokens of a user. It is empty if no claim is recognized.
///
/// Only claims with known names are used, because the two possible mistakes are not equally bad:
///
/// - A claim that is included may change with every token. A retry with a refreshed token would
///   then get another record ID, and execute again.
/// - A claim that is omitted may be all that tells two users apart. They then share record IDs. If
///   both send the same key, the caller tag differs, and the second user only gets a 409.
pub(super) fn substitute_subject(payload: &Value) -> String {
    let mut claims = Vec::new();
    flatten("", payload, &mut claims);

    let user = preferred_value(&claims, USER_NAMES).unwrap_or_default();
    match preferred_value(&claims, TENANT_NAMES) {
        Some(tenant) => format!("{user}\0{tenant}"),
        None => user.to_owned(),
    }
}

/// Returns whether the name of a claim or header has a word of [`TENANT_NAMES`], as `tenant_id`,
/// `currentOrg` and `x-scope-orgid` do. `forgerock` and `https://example.org/user` have none.
pub(super) fn names_tenant(name: &str) -> bool {
    static WORD: LazyLock<Regex> = LazyLock::new(|| {
        Regex::new("[A-Z]?[a-z]+|[A-Z]+").expect("invariant: the pattern is valid")
    });

    let local_name = name.rsplit('/').next().unwrap_or_default();
    WORD.find_iter(local_name).any(|word| {
        let word = word.as_str().to_ascii_lowercase();
        let mut endings = TENANT_NAMES
            .iter()
            .filter_map(|stem| word.strip_prefix(stem));
        endings.any(|ending| QUALIFIERS.contains(&ending))
    })
}

fn flatten(path: &str, value: &Value, claims: &mut Vec<FlatClaim>) {
    if claims.len() >= MAX_CLAIMS || path.len() > MAX_NAME_BYTES {
        return;
    }

    match value {
        Value::String(text) if !text.is_empty() => claims.push(FlatClaim {
            name: path.to_owned(),
            value: text.clone(),
        }),
        Value::Number(number) => claims.push(FlatClaim {
            name: path.to_owned(),
            value: number.to_string(),
        }),
        Value::Object(members) => {
            // The name of a wrapper is dropped, so `{"data": {"uid": 7}}` has the claim `uid`.
            let prefix = if WRAPPERS.contains(&path) { "" } else { path };
            for (name, member) in members {
                flatten(&member_path(prefix, name), member, claims);
            }
        }
        Value::String(_) | Value::Null | Value::Bool(_) | Value::Array(_) => {}
    }
}

fn member_path(prefix: &str, name: &str) -> String {
    // A namespace is ignored, as in `https://example.com/user_id`, `cognito:username` or
    // `x-hasura-user-id`.
    let last_segment = name.rsplit(['/', ':']).next().unwrap_or_default();
    let local_name = last_segment.trim_start_matches("x-hasura-");

    let letters = local_name
        .chars()
        .filter(char::is_ascii_alphanumeric)
        .map(|letter| letter.to_ascii_lowercase());
    prefix.chars().chain(letters).collect()
}

/// Returns the value of a claim whose name is one of `stems` followed by one of the [`QUALIFIERS`].
///
/// The earliest stem wins, then the earliest qualifier, and then the smallest value. The order of
/// the claims in the token is therefore irrelevant.
fn preferred_value<'a>(claims: &'a [FlatClaim], stems: &[&str]) -> Option<&'a str> {
    for stem in stems {
        let candidates = claims.iter().filter_map(|claim| {
            let rank = claim.qualifier_rank(stem)?;
            Some((rank, claim.value.as_str()))
        });

        if let Some((_rank, value)) = candidates.min() {
            return Some(value);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tenant_is_recognized_by_a_whole_word() {
        for name in [
            "org",
            "tenant_id",
            "tenantId",
            "currentOrgID",
            "x-scope-orgid",
            "COMPANY_CODE",
            "https://a.test/workspace",
        ] {
            assert!(names_tenant(name), "{name}");
        }
        for name in [
            "",
            "sub",
            "x-forgerock-user",
            "organizer",
            "https://example.org/user",
        ] {
            assert!(!names_tenant(name), "{name}");
        }
    }

    #[test]
    fn claim_with_a_very_long_name_is_skipped() {
        let count_with_name_of = |length: usize| {
            let mut claims = Vec::new();
            flatten(&"a".repeat(length), &Value::from(7), &mut claims);
            claims.len()
        };

        assert_eq!(count_with_name_of(MAX_NAME_BYTES), 1);
        assert_eq!(count_with_name_of(MAX_NAME_BYTES + 1), 0);
    }
}
