//! Tests for hexadecimal formatting.

use super::*;

#[test]
fn matches_standard_formatter() {
    let bytes: Vec<u8> = (0..=255).collect();
    for length in [0, 1, 31, 32, 33, 64, 256] {
        let expected: String = bytes[..length].iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(Hex(&bytes[..length]).to_string(), expected);
    }
}
