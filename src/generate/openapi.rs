//! Reads and extends OpenAPI 3.0 to 3.2 documents in YAML or JSON.

mod augment;
mod document;
mod yaml;

pub use self::{
    augment::Augmented,
    document::{Document, Operation, Server},
};
