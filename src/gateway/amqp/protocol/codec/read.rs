//! Decoding of values. Every size and count is checked against the bytes that are present.

use super::{super::Error, Value, code, descriptor};
use bytes::Bytes;

/// Most symbols in one field, such as a list of capabilities.
const SYMBOLS_MAX: u32 = 64;

/// Reads consecutive values.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    pub(crate) fn new(bytes: &'a [u8]) -> Self {
        Self(bytes)
    }

    /// Returns the bytes that have not been read.
    pub(crate) fn rest(&self) -> &'a [u8] {
        self.0
    }

    /// Reads the next value.
    pub(crate) fn value(&mut self) -> Result<Value<'a>, Error> {
        let code = self.code()?;
        if code != code::DESCRIBED {
            return self.primitive(code);
        }

        let code = self.code()?;
        let descriptor = match self.primitive(code)? {
            Value::Ulong(number) => number,
            Value::Symbol(name) => descriptor::by_name(name),
            _ => descriptor::UNKNOWN,
        };
        Ok(Value::Described(Described { descriptor, encoded: self.encoded()? }))
    }

    /// Skips the next value, and returns its encoding.
    pub(crate) fn encoded(&mut self) -> Result<&'a [u8], Error> {
        let start = self.0;

        // A described value is two values: its descriptor and itself.
        let mut remaining = 1_usize;
        while remaining > 0 {
            match self.code()? {
                code::DESCRIBED => remaining += 1,
                code => {
                    self.content(code)?;
                    remaining -= 1;
                }
            }
        }
        Ok(&start[..start.len() - self.0.len()])
    }

    fn take(&mut self, len: usize) -> Result<&'a [u8], Error> {
        self.0.split_off(..len).ok_or_else(truncated)
    }

    fn code(&mut self) -> Result<u8, Error> {
        Ok(self.take(1)?[0])
    }

    /// Reads a size or a count of a variable-width type.
    fn number(&mut self, code: u8) -> Result<u32, Error> {
        match code & code::WIDE {
            0 => self.code().map(u32::from),
            _ => Ok(u32::from_be_bytes(fixed(self.take(4)?)?)),
        }
    }

    /// Reads the bytes that follow a format code, without their size.
    fn content(&mut self, code: u8) -> Result<&'a [u8], Error> {
        let len = match code >> 4 {
            0x4 => 0,
            width @ 0x5..=0x9 => 1 << (width - 0x5),
            0xa..=0xf => self.number(code)? as usize,
            _ => return Err(unknown_code(code)),
        };
        self.take(len)
    }

    fn primitive(&mut self, code: u8) -> Result<Value<'a>, Error> {
        let content = self.content(code)?;
        Ok(match code {
            code::NULL => Value::Null,
            code::TRUE => Value::Boolean(true),
            code::FALSE => Value::Boolean(false),
            code::BOOLEAN => Value::Boolean(content != [0]),
            code::UBYTE => Value::Ubyte(u8::from_be_bytes(fixed(content)?)),
            code::USHORT => Value::Ushort(u16::from_be_bytes(fixed(content)?)),
            code::UINT_0 => Value::Uint(0),
            code::SMALL_UINT => Value::Uint(u8::from_be_bytes(fixed(content)?).into()),
            code::UINT => Value::Uint(u32::from_be_bytes(fixed(content)?)),
            code::ULONG_0 => Value::Ulong(0),
            code::SMALL_ULONG => Value::Ulong(u8::from_be_bytes(fixed(content)?).into()),
            code::ULONG => Value::Ulong(u64::from_be_bytes(fixed(content)?)),
            code::BYTE => Value::Byte(i8::from_be_bytes(fixed(content)?)),
            code::SHORT => Value::Short(i16::from_be_bytes(fixed(content)?)),
            code::SMALL_INT => Value::Int(i8::from_be_bytes(fixed(content)?).into()),
            code::INT => Value::Int(i32::from_be_bytes(fixed(content)?)),
            code::SMALL_LONG => Value::Long(i8::from_be_bytes(fixed(content)?).into()),
            code::LONG => Value::Long(i64::from_be_bytes(fixed(content)?)),
            code::FLOAT => Value::Float(f32::from_be_bytes(fixed(content)?)),
            code::DOUBLE => Value::Double(f64::from_be_bytes(fixed(content)?)),
            code::TIMESTAMP => Value::Timestamp(i64::from_be_bytes(fixed(content)?)),
            code::UUID => Value::Uuid(fixed(content)?),
            code::CHAR | code::DECIMAL_32 | code::DECIMAL_64 | code::DECIMAL_128 => Value::Opaque(code, content),
            code::LIST_0 => Value::List(List::default()),
            _ => return variable_width(code, content),
        })
    }
}

fn variable_width(code: u8, content: &[u8]) -> Result<Value<'_>, Error> {
    let text = || str::from_utf8(content).map_err(|_| Error::malformed("a string is not UTF-8"));
    let list = || {
        let mut items = Reader(content);
        let count = items.number(code)?;
        match count as usize <= items.0.len() {
            true => Ok(List { count, items }),
            false => Err(Error::malformed("a list or map has fewer bytes than items")),
        }
    };

    match code & !code::WIDE {
        code::BINARY => Ok(Value::Binary(content)),
        code::STRING => text().map(Value::String),
        code::SYMBOL => text().map(Value::Symbol),
        code::LIST => list().map(Value::List),
        code::MAP => match list()? {
            list if list.count.is_multiple_of(2) => Ok(Value::Map(list)),
            _ => Err(Error::malformed("a map has a key without a value")),
        },
        code::ARRAY => {
            let mut elements = Reader(content);
            Ok(Value::Array(Array { count: elements.number(code)?, elements }))
        }
        _ => Err(unknown_code(code)),
    }
}

fn fixed<const N: usize>(content: &[u8]) -> Result<[u8; N], Error> {
    content.try_into().map_err(|_| truncated())
}

fn truncated() -> Error {
    Error::malformed("a value is longer than its frame or container")
}

#[cold]
fn unknown_code(code: u8) -> Error {
    Error::malformed(&format!("unknown format code {code:#04x}"))
}

/// A value with a descriptor.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Described<'a> {
    pub(crate) descriptor: u64,
    /// The encoding of the value, without the descriptor.
    pub(crate) encoded: &'a [u8],
}

impl<'a> Described<'a> {
    pub(crate) fn value(self) -> Result<Value<'a>, Error> {
        Reader(self.encoded).value()
    }
}

/// An array whose elements are still encoded. Elements may have no bytes, so its count is not bounded by its size.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Array<'a> {
    pub(super) count: u32,
    /// The elements' format code, and the elements.
    pub(super) elements: Reader<'a>,
}

/// The unread items of a list or a map.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct List<'a> {
    pub(super) count: u32,
    pub(super) items: Reader<'a>,
}

impl<'a> List<'a> {
    /// Returns the descriptor and the fields of a composite value.
    pub(crate) fn described(value: Value<'a>) -> Result<(u64, Self), Error> {
        if let Value::Described(described) = value
            && let Value::List(fields) = described.value()?
        {
            return Ok((described.descriptor, fields));
        }
        Err(Error::malformed("expected a described list"))
    }

    /// Returns the fields of a composite value that must have this descriptor.
    pub(crate) fn described_as(value: Value<'a>, expected: u64) -> Result<Self, Error> {
        match Self::described(value)? {
            (found, fields) if found == expected => Ok(fields),
            (found, _) => Err(Error::malformed(&format!("expected descriptor {expected:#x}, found {found:#x}"))),
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Reads the next item. Items after the last one are null, as omitted fields are.
    pub(crate) fn value(&mut self) -> Result<Value<'a>, Error> {
        let Some(count) = self.count.checked_sub(1) else { return Ok(Value::Null) };
        self.count = count;
        self.items.value()
    }

    /// Skips the next item, and returns its encoding.
    pub(crate) fn encoded(&mut self) -> Result<&'a [u8], Error> {
        let Some(count) = self.count.checked_sub(1) else { return Ok(&[code::NULL]) };
        self.count = count;
        self.items.encoded()
    }

    /// Skips `count` items.
    pub(crate) fn skip(&mut self, count: usize) -> Result<&mut Self, Error> {
        for _ in 0..count {
            self.encoded()?;
        }
        Ok(self)
    }

    /// Reads the next field; `name` is for the error.
    pub(crate) fn optional<T: Decode<'a>>(&mut self, name: &str) -> Result<Option<T>, Error> {
        match self.value()? {
            Value::Null => Ok(None),
            value => T::decode(value).map(Some).ok_or_else(|| invalid_field(name, "has an invalid type or value")),
        }
    }

    pub(crate) fn required<T: Decode<'a>>(&mut self, name: &str) -> Result<T, Error> {
        self.optional(name)?.ok_or_else(|| invalid_field(name, "is missing"))
    }

    pub(crate) fn or_default<T: Decode<'a> + Default>(&mut self, name: &str) -> Result<T, Error> {
        Ok(self.optional(name)?.unwrap_or_default())
    }

    /// Reads the next field with a decoder that reports its own errors.
    pub(crate) fn nested<T>(&mut self, decode: fn(Value<'a>) -> Result<T, Error>) -> Result<Option<T>, Error> {
        match self.value()? {
            Value::Null => Ok(None),
            value => decode(value).map(Some),
        }
    }
}

#[cold]
fn invalid_field(name: &str, problem: &str) -> Error {
    Error::malformed(&format!("the field `{name}` {problem}"))
}

/// The type of a field.
pub(crate) trait Decode<'a>: Sized {
    /// Converts a value that is not null; returns `None` if it has another type.
    fn decode(value: Value<'a>) -> Option<Self>;
}

macro_rules! decode_integers {
    ($($type:ty),*) => {$(
        impl Decode<'_> for $type {
            fn decode(value: Value<'_>) -> Option<Self> {
                value.integer()?.try_into().ok()
            }
        }
    )*};
}

decode_integers!(u8, u16, u32, u64, i64);

impl Decode<'_> for bool {
    fn decode(value: Value<'_>) -> Option<Self> {
        if let Value::Boolean(value) = value { Some(value) } else { None }
    }
}

impl<'a> Decode<'a> for &'a str {
    fn decode(value: Value<'a>) -> Option<Self> {
        value.text()
    }
}

impl Decode<'_> for String {
    fn decode(value: Value<'_>) -> Option<Self> {
        value.text().map(str::to_owned)
    }
}

impl Decode<'_> for Bytes {
    fn decode(value: Value<'_>) -> Option<Self> {
        if let Value::Binary(bytes) = value { Some(Self::copy_from_slice(bytes)) } else { None }
    }
}

/// A field of several symbols is an array, or one symbol.
impl Decode<'_> for Vec<String> {
    fn decode(value: Value<'_>) -> Option<Self> {
        match value {
            Value::Array(Array { count: 0, .. }) => Some(Vec::new()),
            Value::Array(Array { count: count @ ..=SYMBOLS_MAX, mut elements }) => {
                let code = elements.code().ok()?;
                (0..count).map(|_| String::decode(elements.primitive(code).ok()?)).collect()
            }
            _ => String::decode(value).map(|symbol| vec![symbol]),
        }
    }
}
