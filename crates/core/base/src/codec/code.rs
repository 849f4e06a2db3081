//! The trait for types with a binary encoding, and the macro that derives it from a list of tags and fields.
//!
//! Invariant: every value takes at least one byte and no list is preallocated, so the input bounds the time and the
//! memory of decoding. A recursive type must limit its depth itself. See decision 0036.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use smallvec::SmallVec;

use super::{DecodeError, Reader, put_bytes, put_list, put_varint, put_varint_signed};
use crate::cluster_version::ClusterVersion;
use crate::ids::{Ballot, GroupId, Index, LeaseId, NodeId, ReplicaId, Revision};

/// A type with a binary encoding. Implement it with [`codec!`](crate::codec!) where that is possible.
pub trait Code: Sized {
    /// Appends the encoded value.
    fn put(&self, out: &mut Vec<u8>);

    /// Reads a value. `what` names it in an error, unless it has named fields of its own.
    fn read(reader: &mut Reader, what: &'static str) -> Result<Self, DecodeError>;
}

/// Implements [`Code`]. A struct is its fields in the listed order; an enum is a tag byte and the variant's fields.
///
/// ```text
/// codec!(struct Secret(_));
/// codec!(struct Page { is_last, keys: list_up_to::<KEYS_MAX, _> });
/// codec!(enum Query {
///     1 => Settle,
///     2 => Count(prefix),
///     3 => Attached { lease, bytes_max: read_size },
/// });
/// ```
///
/// `field: function` reads the field with a function like [`Code::read`] that accepts fewer values. Variants with an
/// irregular encoding follow the list as match arms, in `put(out) { pattern => .. } read(reader) { tag => .. }`.
#[macro_export]
macro_rules! codec {
    (struct $name:ident(_)) => {
        impl $crate::Code for $name {
            fn put(&self, out: &mut Vec<u8>) {
                $crate::Code::put(&self.0, out);
            }

            fn read(reader: &mut $crate::Reader, what: &'static str) -> Result<Self, $crate::DecodeError> {
                reader.read(what).map(Self)
            }
        }
    };
    (struct $name:ident { $($field:ident $(: $read:expr)?),+ $(,)? }) => {
        impl $crate::Code for $name {
            fn put(&self, out: &mut Vec<u8>) {
                $($crate::Code::put(&self.$field, out);)+
            }

            fn read(reader: &mut $crate::Reader, _: &'static str) -> Result<Self, $crate::DecodeError> {
                Ok(Self { $($field: $crate::codec!(@read reader, $name.$field $(, $read)?)),+ })
            }
        }
    };
    (enum $name:ident {
        $($tag:tt => $variant:ident
            $(($($part:ident $(: $read_part:expr)?),+))?
            $({ $($field:ident $(: $read_field:expr)?),+ })?,)+
    } $(put($out:ident) { $($put_pattern:pat => $put:expr,)+ }
        read($reader:ident) { $($read_tag:pat => $read:expr,)+ })?) => {
        impl $crate::Code for $name {
            fn put(&self, out: &mut Vec<u8>) {
                match self {
                    $(Self::$variant $(($($part),+))? $({ $($field),+ })? => {
                        out.push($tag);
                        $($($crate::Code::put($part, out);)+)?
                        $($($crate::Code::put($field, out);)+)?
                    })+
                    $($($put_pattern => {
                        let $out = out;
                        $put;
                    })+)?
                }
            }

            fn read(reader: &mut $crate::Reader, _: &'static str) -> Result<Self, $crate::DecodeError> {
                let what = concat!("kind of ", stringify!($name));
                Ok(match reader.u8(what)? {
                    $($tag => Self::$variant
                        $(($($crate::codec!(@read reader, $variant.$part $(, $read_part)?)),+))?
                        $({ $($field: $crate::codec!(@read reader, $variant.$field $(, $read_field)?)),+ })?,)+
                    $($($read_tag => {
                        let $reader = reader;
                        let _ = &$reader;
                        $read
                    })+)?
                    _ => return Err(reader.error(what)),
                })
            }
        }
    };
    (@read $reader:ident, $owner:ident.$field:ident) => {
        $crate::codec!(@read $reader, $owner.$field, $crate::Code::read)
    };
    (@read $reader:ident, $owner:ident.$field:ident, $read:expr) => {
        $read($reader, concat!(stringify!($owner), ".", stringify!($field)))?
    };
}

/// Appends values that implement [`Code`], in order: `put!(out, TAG, key, value)`.
#[macro_export]
macro_rules! put {
    ($out:expr, $($value:expr),+ $(,)?) => {{
        use $crate::Code as _;
        let out: &mut Vec<u8> = $out;
        $($value.put(out);)+
    }};
}

/// Encodes a value on its own.
#[must_use]
pub fn encode(value: &impl Code) -> Bytes {
    // Most values fit, and growing from nothing would cost more than the encoding.
    let mut out = Vec::with_capacity(128);
    value.put(&mut out);
    out.into()
}

/// Decodes a value that fills `input`.
pub fn decode<T: Code>(input: Bytes, what: &'static str) -> Result<T, DecodeError> {
    Reader::new(input).read_last(what)
}

/// Reads a list, and rejects one of more than `MAX` items before it reads any.
pub fn list_up_to<const MAX: usize, T: Code>(reader: &mut Reader, what: &'static str) -> Result<Vec<T>, DecodeError> {
    read_list(reader, what, MAX as u64)
}

fn read_list<T: Code>(reader: &mut Reader, what: &'static str, count_max: u64) -> Result<Vec<T>, DecodeError> {
    let count = reader.varint(what)?;
    if count > count_max {
        return Err(reader.error(what));
    }
    let mut list = Vec::new();
    for _ in 0..count {
        list.push(T::read(reader, what)?);
    }
    Ok(list)
}

/// Implements [`Code`] with a function that appends a value and one that reads it.
macro_rules! primitives {
    ($($name:ty: $put:expr, $read:expr;)+) => {
        $(impl Code for $name {
            fn put(&self, out: &mut Vec<u8>) {
                let put: fn(&mut Vec<u8>, &Self) = $put;
                put(out, self);
            }

            fn read(reader: &mut Reader, what: &'static str) -> Result<Self, DecodeError> {
                $read(reader, what)
            }
        })+
    };
}

primitives! {
    bool: |out, flag| out.push(u8::from(*flag)), Reader::flag;
    u8: |out, byte| out.push(*byte), Reader::u8;
    u16: |out, number| put_varint(out, u64::from(*number)), read_narrow;
    u32: |out, number| put_varint(out, u64::from(*number)), read_narrow;
    u64: |out, number| put_varint(out, *number), Reader::varint;
    usize: |out, number| put_varint(out, *number as u64), read_narrow;
    i64: |out, number| put_varint_signed(out, *number), Reader::varint_signed;
    Bytes: |out, bytes| put_bytes(out, bytes), Reader::bytes;
    String: |out, text| put_bytes(out, text.as_bytes()), Reader::text;
}

fn read_narrow<T: TryFrom<u64>>(reader: &mut Reader, what: &'static str) -> Result<T, DecodeError> {
    T::try_from(reader.varint(what)?).map_err(|_| reader.error(what))
}

codec!(struct NodeId(_));
codec!(struct GroupId(_));
codec!(struct ReplicaId(_));
codec!(struct Index(_));
codec!(struct Revision(_));
codec!(struct LeaseId(_));
codec!(struct ClusterVersion(_));

impl Code for Ballot {
    fn put(&self, out: &mut Vec<u8>) {
        put_varint(out, self.round);
        put_varint(out, self.node.0);
    }

    fn read(reader: &mut Reader, what: &'static str) -> Result<Self, DecodeError> {
        Ok(Self::new(reader.varint(what)?, reader.read(what)?))
    }
}

/// Flags in one byte, the first in the lowest bit. A set bit beyond them is malformed.
impl<const N: usize> Code for [bool; N] {
    fn put(&self, out: &mut Vec<u8>) {
        const { assert!(N <= 8) };
        out.push(self.iter().enumerate().fold(0, |byte, (at, bit)| byte | u8::from(*bit) << at));
    }

    fn read(reader: &mut Reader, what: &'static str) -> Result<Self, DecodeError> {
        let byte = reader.u8(what)?;
        if u32::from(byte) >> N != 0 {
            return Err(reader.error(what));
        }
        Ok(std::array::from_fn(|at| byte >> at & 1 == 1))
    }
}

impl<T: Code> Code for Box<T> {
    fn put(&self, out: &mut Vec<u8>) {
        T::put(self, out);
    }

    fn read(reader: &mut Reader, what: &'static str) -> Result<Self, DecodeError> {
        T::read(reader, what).map(Self::new)
    }
}

impl<T: Code> Code for Option<T> {
    fn put(&self, out: &mut Vec<u8>) {
        out.push(u8::from(self.is_some()));
        if let Some(value) = self {
            value.put(out);
        }
    }

    fn read(reader: &mut Reader, what: &'static str) -> Result<Self, DecodeError> {
        if reader.flag(what)? { T::read(reader, what).map(Some) } else { Ok(None) }
    }
}

impl<T: Code> Code for Vec<T> {
    fn put(&self, out: &mut Vec<u8>) {
        put_slice(out, self);
    }

    fn read(reader: &mut Reader, what: &'static str) -> Result<Self, DecodeError> {
        read_list(reader, what, u64::MAX)
    }
}

/// Appends a list that is read as a `Vec`.
pub fn put_slice<T: Code>(out: &mut Vec<u8>, items: &[T]) {
    put_varint(out, items.len() as u64);
    for item in items {
        item.put(out);
    }
}

impl<T: Code, const N: usize> Code for SmallVec<T, N> {
    fn put(&self, out: &mut Vec<u8>) {
        put_slice(out, self);
    }

    fn read(reader: &mut Reader, what: &'static str) -> Result<Self, DecodeError> {
        (0..reader.varint(what)?).map(|_| T::read(reader, what)).collect()
    }
}

/// A list. Reading accepts any order, and duplicates.
impl<T: Code + Ord> Code for BTreeSet<T> {
    fn put(&self, out: &mut Vec<u8>) {
        put_list(out, self, |out, item| item.put(out));
    }

    fn read(reader: &mut Reader, what: &'static str) -> Result<Self, DecodeError> {
        Vec::<T>::read(reader, what).map(Self::from_iter)
    }
}

/// A list of pairs. Reading accepts any order, and keeps the last value of a key.
impl<K: Code + Ord, V: Code> Code for BTreeMap<K, V> {
    fn put(&self, out: &mut Vec<u8>) {
        put_list(out, self, |out, (key, value)| {
            key.put(out);
            value.put(out);
        });
    }

    fn read(reader: &mut Reader, what: &'static str) -> Result<Self, DecodeError> {
        Vec::<(K, V)>::read(reader, what).map(Self::from_iter)
    }
}

impl<A: Code, B: Code> Code for (A, B) {
    fn put(&self, out: &mut Vec<u8>) {
        self.0.put(out);
        self.1.put(out);
    }

    fn read(reader: &mut Reader, what: &'static str) -> Result<Self, DecodeError> {
        Ok((A::read(reader, what)?, B::read(reader, what)?))
    }
}

impl<A: Code, B: Code, C: Code> Code for (A, B, C) {
    fn put(&self, out: &mut Vec<u8>) {
        self.0.put(out);
        self.1.put(out);
        self.2.put(out);
    }

    fn read(reader: &mut Reader, what: &'static str) -> Result<Self, DecodeError> {
        Ok((A::read(reader, what)?, B::read(reader, what)?, C::read(reader, what)?))
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::{decode, encode, list_up_to};
    use crate::ids::{NodeId, Revision};

    #[derive(Debug, PartialEq)]
    struct Page {
        keys: Vec<Bytes>,
        next: Option<u16>,
    }

    #[derive(Debug, PartialEq)]
    enum Reply {
        Done,
        Page(Page, [bool; 2]),
        Moved { to: NodeId, at: Revision },
        Name(Option<String>),
    }

    codec!(struct Page { next, keys: list_up_to::<2, _> });
    codec!(enum Reply {
        1 => Done,
        2 => Page(page, flags),
        3 => Moved { at, to },
    } put(out) {
        Self::Name(None) => out.push(4),
        Self::Name(Some(name)) => put_name(out, name),
    } read(reader) {
        4 => Self::Name(None),
        5 => Self::Name(Some(reader.read("name")?)),
    });

    fn put_name(out: &mut Vec<u8>, name: &String) {
        put!(out, 5u8, name);
    }

    fn check(input: &[u8]) -> Result<Reply, &'static str> {
        decode(Bytes::copy_from_slice(input), "end").map_err(|error| error.what)
    }

    #[test]
    fn fields_follow_the_tag_in_the_listed_order() {
        let page = Page { keys: vec!["k".into()], next: Some(300) };
        for (reply, golden) in [
            (Reply::Done, &[1][..]),
            (Reply::Page(page, [false, true]), &[2, 1, 0xac, 0x02, 1, 1, b'k', 2]),
            (Reply::Moved { to: NodeId(7), at: Revision(-1) }, &[3, 1, 7]),
            (Reply::Name(None), &[4]),
            (Reply::Name(Some("n".to_owned())), &[5, 1, b'n']),
        ] {
            assert_eq!(encode(&reply), golden);
            assert_eq!(check(golden), Ok(reply));
            assert!((0..golden.len()).all(|end| check(&golden[..end]).is_err()), "{golden:?}");
        }
    }

    #[test]
    fn an_error_names_the_malformed_field() {
        for (input, what) in [
            (&[6][..], "kind of Reply"),
            (&[1, 0], "end"),
            (&[2, 2], "Page.next"),
            (&[2, 1, 0x80, 0x80, 0x04, 0, 0], "Page.next"),
            (&[2, 0, 3, 0, 0, 0, 0], "Page.keys"),
            (&[2, 0, 0, 4], "Page.flags"),
            (&[3, 1], "Moved.to"),
            (&[5, 1, 0xff], "name"),
        ] {
            assert_eq!(check(input), Err(what), "{input:?}");
        }
    }

    #[test]
    fn the_length_of_a_list_does_not_size_an_allocation() {
        assert!(decode::<Vec<u64>>(encode(&(u64::MAX, 1u64)), "list").is_err());
    }
}
