//! Kafka's variable-length integers: zigzag, seven bits per byte, lowest first.

/// Error from decoding a varint.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum VarintError {
    /// The input ends inside the varint.
    Truncated,
    /// The number has more bits than its type.
    Overflow,
}

/// Appends a signed 64-bit varint. A 32-bit value has the same encoding.
pub(super) fn put(out: &mut Vec<u8>, value: i64) {
    let mut rest = ((value << 1) ^ (value >> 63)).cast_unsigned();
    while rest >= 0x80 {
        out.push((rest & 0x7f) as u8 | 0x80);
        rest >>= 7;
    }
    out.push((rest & 0x7f) as u8);
}

/// How many bytes [`put`] appends.
pub(super) fn encoded_len(value: i64) -> usize {
    let bits = 64 - ((value << 1) ^ (value >> 63)).leading_zeros();
    bits.max(1).div_ceil(7) as usize
}

/// Reads a 64-bit varint at `*position`, and advances the position past it.
pub(super) fn read_i64(input: &[u8], position: &mut usize) -> Result<i64, VarintError> {
    let raw = read_unsigned(input, position, 64)?;
    Ok((raw >> 1).cast_signed() ^ -((raw & 1).cast_signed()))
}

/// Reads a 32-bit varint at `*position`, and advances the position past it.
pub(super) fn read_i32(input: &[u8], position: &mut usize) -> Result<i32, VarintError> {
    let raw = read_unsigned(input, position, 32)?;
    let raw = u32::try_from(raw).map_err(|_| VarintError::Overflow)?;
    Ok((raw >> 1).cast_signed() ^ -((raw & 1).cast_signed()))
}

fn read_unsigned(input: &[u8], position: &mut usize, bits: u32) -> Result<u64, VarintError> {
    let mut value = 0u64;
    let mut shift = 0;
    loop {
        let byte = *input.get(*position).ok_or(VarintError::Truncated)?;
        let part = u64::from(byte & 0x7f);
        if shift >= bits || part.checked_shl(shift).is_none_or(|shifted| shifted >> shift != part) {
            return Err(VarintError::Overflow);
        }
        value |= part << shift;
        *position += 1;
        if byte & 0x80 == 0 {
            return Ok(value);
        }
        shift += 7;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]
        #[test]
        fn encoded_varint_decodes_to_its_original_value(long: i64, short: i32) {
            let mut bytes = Vec::new();
            put(&mut bytes, long);
            prop_assert_eq!(bytes.len(), encoded_len(long));
            put(&mut bytes, i64::from(short));
            let mut position = 0;
            prop_assert_eq!(read_i64(&bytes, &mut position), Ok(long));
            prop_assert_eq!(read_i32(&bytes, &mut position), Ok(short));
            prop_assert_eq!(position, bytes.len());
        }

        #[test]
        fn varint_decoder_never_panics_on_arbitrary_bytes(bytes: Vec<u8>) {
            let _ = read_i64(&bytes, &mut 0);
            let _ = read_i32(&bytes, &mut 0);
        }
    }

    #[test]
    fn varint_encoding_matches_known_test_vectors() {
        for (value, expected) in
            [(0, &[0u8][..]), (-1, &[1]), (1, &[2]), (63, &[0x7e]), (-64, &[0x7f]), (64, &[0x80, 1]), (300, &[0xd8, 4])]
        {
            let mut bytes = Vec::new();
            put(&mut bytes, value);
            assert_eq!(bytes, expected, "{value}");
            assert_eq!(encoded_len(value), expected.len(), "{value}");
        }
    }

    #[test]
    fn overflowing_or_truncated_varint_is_rejected() {
        assert_eq!(read_i32(&[0xff, 0xff, 0xff, 0xff, 0x1f], &mut 0), Err(VarintError::Overflow));
        assert_eq!(read_i64(&[0xff; 10], &mut 0), Err(VarintError::Overflow));
        assert_eq!(read_i64(&[0x80; 11], &mut 0), Err(VarintError::Overflow));
        assert_eq!(read_i64(&[0x80; 3], &mut 0), Err(VarintError::Truncated));
    }
}
