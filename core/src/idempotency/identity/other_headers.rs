//! What a record remembers of the *other headers* of its request: those that neither its caller tag
//! nor its fingerprint covers. They can still make it another operation, or the request of another
//! user. [`coverage`](super::coverage) says which of them enter which hash.

mod filter;

pub use self::filter::HeaderFilter;

/// Frozen: see `docs/upgrading.md`.
pub(super) const DOMAIN: &str = "oncegate/other-headers/v1";

/// What a record remembers of the other headers of its request.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash, derive_more::Debug)]
#[debug("OtherHeaders(…)")]
pub struct OtherHeaders {
    /// A difference makes a request another operation.
    pub operation: HeaderHash,
    /// A difference makes it the request of another user, if the first request named one.
    pub user: HeaderHash,
    /// The same applies as to `user`.
    pub session: HeaderHash,
    /// A difference makes it the request of another guest.
    pub credentials: HeaderHash,
    /// The headers of `operation` one by one, so that the report can name one that differs.
    pub filter: HeaderFilter,
}

/// How a request differs from one that has the same caller tag and fingerprint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Difference {
    /// It may come from another user.
    User,
    /// It is another operation.
    Operation,
}

impl OtherHeaders {
    /// Returns how `self` differs from the `first` request, or `None` if it is a retry.
    pub fn difference_from(&self, first: &Self) -> Option<Difference> {
        // If the first request named nobody, its sender may have logged in since.
        let first_named_user = !first.user.is_empty() || !first.session.is_empty();
        let names_other_user =
            self.user.differs_from(&first.user) || self.session.differs_from(&first.session);
        let is_other_guest = self.credentials.differs_from(&first.credentials);

        if (first_named_user && names_other_user) || is_other_guest {
            Some(Difference::User)
        } else if self.operation.differs_from(&first.operation) {
            Some(Difference::Operation)
        } else {
            None
        }
    }

    /// Returns a short ID that tells this operation without a key from the others on its record.
    /// It is never zero.
    pub fn operation_id(&self) -> u32 {
        let [a, b, c, d, ..] = self.operation.values;
        u32::from_be_bytes([a, b, c, d]).max(1)
    }

    /// Returns whether the request has none of the compared headers.
    pub fn is_empty(&self) -> bool {
        [self.operation, self.user, self.session, self.credentials]
            .iter()
            .all(HeaderHash::is_empty)
    }
}

/// The hash of one group of headers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct HeaderHash {
    /// Identifies the rules that have selected the headers. Hashes with other rules are not
    /// compared.
    pub rules: [u8; 4],
    /// An HMAC of their names and values, or zeros if the request has none of them.
    pub values: [u8; 12],
}

impl HeaderHash {
    /// A reload or a later release can change which headers are selected. Identical requests then
    /// have different `values`, which must not make a retry execute again.
    pub(crate) fn differs_from(&self, first: &Self) -> bool {
        self.rules == first.rules && self.values != first.values
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.values == Self::default().values
    }
}
