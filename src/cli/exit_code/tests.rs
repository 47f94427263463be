//! Tests for exit codes.

use std::io;

use super::*;

#[test]
fn app_errors_map_to_exit_codes() {
    let bind = AppError::Bind { key: "server.listen", address: "x".to_owned(), source: io::Error::other("no") };
    for (failure, code) in [
        (AppError::StoreUnusable("evicts".to_owned()), 69),
        (bind, 71),
        (AppError::StoreFile("in use".to_owned()), 73),
        (AppError::Internal("bug".to_owned()), 1),
    ] {
        assert_eq!(Exit::from(&failure) as u8, code, "{failure}");
    }
}
