//! Decides who else may have the credentials of a request.

use super::{
    credential::{Credential, ScopeValue},
    jwt_subject::names_tenant,
    proof::{Sharing, is_guest_id},
};
use crate::idempotency::policy::ScopeSource;

impl Sharing {
    pub(super) fn of(values: &[ScopeValue<'_>]) -> Self {
        let mut sharing = Self::Credential;

        for value in values {
            match Self::of_one(value) {
                // A lookup reports the user, so the other entries can at most name a tenant.
                Self::Guests if *value.source == ScopeSource::ForwardAuth => return Self::Guests,
                Self::Guests if sharing == Self::Credential => sharing = Self::Guests,
                Self::OneUser => sharing = Self::OneUser,
                Self::Guests | Self::Credential => {}
            }
        }
        sharing
    }

    fn of_one(value: &ScopeValue<'_>) -> Self {
        // A JWT that names no user is an API key, as Supabase's `anon` key is.
        if let Credential::UnverifiedJwt { claims, .. } = &value.credential
            && !claims.subject.is_empty()
        {
            return Self::OneUser;
        }

        match value.source.proof().sharing {
            Self::Guests if !value.has_guest_id() => Self::OneUser,
            sharing @ (Self::OneUser | Self::Credential | Self::Guests) => sharing,
        }
    }
}

impl ScopeValue<'_> {
    /// Returns whether this entry shows that the caller is a guest, whatever the others have. A
    /// tenant's does not, because default tenants often have an ID such as `000000`.
    pub(super) fn names_guest(&self) -> bool {
        self.source.proof().sharing == Sharing::Guests
            && self.has_guest_id()
            && !names_tenant(self.source.name())
    }

    fn has_guest_id(&self) -> bool {
        match &self.credential {
            Credential::Upstream(user) => user.is_guest,
            Credential::VerifiedClaim { value, .. } => is_guest_id(value.text().as_bytes()),
            Credential::UnverifiedJwt { text, .. }
            | Credential::Opaque(text)
            | Credential::Signed { text, .. } => is_guest_id(text),
            Credential::Certificate { .. } => false,
        }
    }
}
