//! Decides which headers belong to the caller.
//!
//! A header such as `X-Tenant-Id` or `X-Auth-Token` can change whom the upstream acts for even if
//! `scope` does not list it. Most such headers are *compared*: hashed into the caller tag, but not
//! into the record ID. A retry in which one differs therefore finds the record and is rejected.

use http::{HeaderMap, HeaderName, header};

use super::proof::Replaces;
use crate::idempotency::{
    identity::{
        header_names::{CallerKind, Name, is_credential_header},
        header_values::compared_values,
    },
    policy::{Policy, ScopeRules, ScopeSource},
};

/// Why the upstream may use a header to determine the caller or tenant.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    /// `scope` lists it.
    InScope,
    /// The `forward-auth` endpoint verifies it.
    Verified,
    /// `caller_headers.include` lists it, or `caller_headers.from_body` does and its name does not
    /// suggest a credential.
    Included,
    /// `caller_headers.from_body` lists it, and its name suggests a credential.
    CredentialFromBody,
    /// Only its name suggests that it does.
    Recognized(CallerKind),
}

impl Role {
    pub(crate) fn of(rules: &ScopeRules, name: &HeaderName) -> Option<Self> {
        let role = Self::without_include(rules, name);
        if role != Some(Self::InScope) && rules.caller_headers.include.contains(name) {
            return Some(Self::Included);
        }
        role
    }

    fn without_include(rules: &ScopeRules, name: &HeaderName) -> Option<Self> {
        if rules.lists_header(name) {
            return Some(Self::InScope);
        }

        let kind = match &rules.forward_auth {
            // Some APIs choose the tenant by `Origin`, and the same user ID can belong to another
            // user in another tenant.
            Some(_) if name == header::ORIGIN => Some(CallerKind::Tenant),
            Some(auth) if name == header::COOKIE || auth.headers.contains(name) => {
                return Some(Self::Verified);
            }
            Some(_) | None => Name::new(name).caller_kind(),
        };

        match (rules.field_for_header(name), kind) {
            (Some(_), Some(CallerKind::Credential)) => Some(Self::CredentialFromBody),
            (Some(_), _) => Some(Self::Included),
            (None, kind) => kind.map(Self::Recognized),
        }
    }

    /// Returns whether the caller tag covers the header `name`, which has this role.
    pub(crate) fn is_compared(
        self,
        policy: &Policy,
        headers: &HeaderMap,
        name: &HeaderName,
    ) -> bool {
        let rules = &policy.scope;
        let is_replaced = || is_replaced(rules, Some(headers), name);

        // The fingerprint and the key are compared already.
        let listed = rules.caller_headers.exclude.iter();
        let mut exempt = listed
            .chain(&policy.fingerprint.headers)
            .chain(policy.key.headers());

        match self {
            Self::InScope | Self::Verified => false,
            Self::Included => true,
            // A header that the lookup verifies is another credential, whatever its name.
            Self::CredentialFromBody => {
                !is_replaced()
                    || rules
                        .lookup_headers()
                        .iter()
                        .any(|name| headers.contains_key(name))
            }
            Self::Recognized(_) if exempt.any(|exempt| exempt == name) => false,
            Self::Recognized(CallerKind::Tenant) => true,
            Self::Recognized(CallerKind::Host) => !compared_values(rules, headers, name).is_empty(),
            // With an empty `scope`, the route does not tell callers apart by their credentials.
            Self::Recognized(CallerKind::Credential) => !rules.sources.is_empty() && !is_replaced(),
        }
    }
}

/// Returns the request's compared headers, sorted, also if it has no caller.
pub fn compared_headers<'a>(policy: &Policy, headers: &'a HeaderMap) -> Vec<&'a HeaderName> {
    let is_compared = |name: &&HeaderName| {
        Role::of(&policy.scope, name).is_some_and(|role| role.is_compared(policy, headers, name))
    };

    let mut names: Vec<_> = headers.keys().filter(is_compared).collect();
    names.sort_unstable_by_key(|name| name.as_str());
    names
}

/// Returns whether a verified identity can replace `name`, a header of `caller_headers.from_body`.
pub(super) fn is_replaceable(rules: &ScopeRules, name: &HeaderName) -> bool {
    match Role::without_include(rules, name) {
        Some(Role::Verified) => true,
        Some(Role::CredentialFromBody) => is_replaced(rules, None, name),
        Some(Role::InScope | Role::Included | Role::Recognized(_)) | None => false,
    }
}

/// Returns whether a lookup or a verified JWT replaces the credential header `name`.
pub(crate) fn is_replaced_by_verified_id(
    rules: &ScopeRules,
    headers: &HeaderMap,
    name: &HeaderName,
) -> bool {
    let mut sources = rules.sources.iter();
    sources.any(|source| source.proof().is_verified && replaces(source, Some(headers), name))
}

fn is_replaced(rules: &ScopeRules, headers: Option<&HeaderMap>, name: &HeaderName) -> bool {
    let mut sources = rules.sources.iter();
    sources.any(|source| replaces(source, headers, name))
}

/// Returns whether `source` replaces the credential header `name`, in the request that has
/// `headers`, or else in at least some requests.
fn replaces(source: &ScopeSource, headers: Option<&HeaderMap>, name: &HeaderName) -> bool {
    let is_only_credential = |headers: &HeaderMap| {
        let mut others = headers.keys().filter(|other| *other != name);
        !others.any(|other| other == header::COOKIE || is_credential_header(other))
    };

    match source.proof().replaces {
        Replaces::Nothing => false,
        Replaces::Authorization => name == header::AUTHORIZATION,
        Replaces::AuthorizationOrOnlyCredential => {
            name == header::AUTHORIZATION || headers.is_none_or(is_only_credential)
        }
        Replaces::All => headers.is_none_or(|headers| {
            let caller_id = headers.get(source.name());
            caller_id.is_some_and(|value| !value.as_bytes().trim_ascii().is_empty())
        }),
    }
}
