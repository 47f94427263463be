//! Finds the blank line that ends a request head, which may be split over several writes.
//!
//! The state of a search is one number, `matched`: how many bytes of [`HEAD_END`] the data so far
//! ends with.

/// The end of the last header line, and the blank line that ends a message head.
pub(super) const HEAD_END: &[u8; 4] = b"\r\n\r\n";

/// Continues a search for [`HEAD_END`] of which `matched` bytes have matched so far. Returns the
/// full length if it is found, and otherwise the length of the partial match at the end of `bytes`.
pub(super) fn match_head_end(mut bytes: &[u8], mut matched: usize) -> usize {
    // The first bytes complete or rule out a partial match from the previous write.
    while matched > 0 {
        let Some((byte, rest)) = bytes.split_first() else {
            return matched;
        };
        bytes = rest;
        matched = advance_match(matched, *byte);
        if matched == HEAD_END.len() {
            return matched;
        }
    }

    // The head is usually written as one slice of its own, so `ends_with` saves the search.
    if bytes.ends_with(HEAD_END) || memchr::memmem::find(bytes, HEAD_END).is_some() {
        return HEAD_END.len();
    }

    // The last bytes may begin a match that the next write completes.
    let tail_start = bytes.len().saturating_sub(HEAD_END.len() - 1);
    for byte in &bytes[tail_start..] {
        matched = advance_match(matched, *byte);
    }
    matched
}

/// Returns the match length after `byte`. `matched` must be less than the full length.
fn advance_match(matched: usize, byte: u8) -> usize {
    if byte == HEAD_END[matched] {
        matched + 1
    } else if byte == HEAD_END[0] {
        // The byte ends this match, but begins another.
        1
    } else {
        0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn head_end_is_found_one_byte_at_a_time() {
        let mut matched = 0;
        for byte in HEAD_END {
            matched = match_head_end(&[*byte], matched);
        }
        assert_eq!(matched, HEAD_END.len());
    }
}
