//! The arguments and results that several classes share.

use std::time::Duration;

use pyo3::exceptions::{PyTypeError, PyValueError};
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyString};
use sinew_client::{Bytes, KeyValue, Scan};

/// A key or a value: `bytes`, or `str` as UTF-8.
pub(crate) struct Data(pub(crate) Bytes);

/// A duration. A negative one has passed, and one that is too long never does.
pub(crate) struct Seconds(pub(crate) Duration);

/// The keys of a list: a prefix or a start, the end if it is a range, the limit, whether the order is reversed, and the
/// key after which it continues.
#[derive(FromPyObject)]
pub(crate) struct Selection(Data, Option<Data>, Option<i64>, bool, Option<Data>);

/// The fields of `sinew.KeyValue`.
pub(crate) type Entry = (Bytes, Bytes, i64, i64, i64, i64);

impl FromPyObject<'_, '_> for Data {
    type Error = PyErr;

    fn extract(object: Borrowed<'_, '_, PyAny>) -> PyResult<Self> {
        if let Ok(bytes) = object.cast::<PyBytes>() {
            return Ok(Self(Bytes::copy_from_slice(bytes.as_bytes())));
        }
        if let Ok(text) = object.cast::<PyString>() {
            return Ok(Self(Bytes::copy_from_slice(text.to_str()?.as_bytes())));
        }
        Err(PyTypeError::new_err(format!("a key or value must be str or bytes, not {}", object.get_type().name()?)))
    }
}

impl FromPyObject<'_, '_> for Seconds {
    type Error = PyErr;

    fn extract(object: Borrowed<'_, '_, PyAny>) -> PyResult<Self> {
        let seconds: f64 = object.extract()?;
        if seconds.is_nan() {
            return Err(PyValueError::new_err("a duration must be a number of seconds, not nan"));
        }
        Ok(Self(Duration::try_from_secs_f64(seconds.max(0.0)).unwrap_or(Duration::MAX)))
    }
}

impl Selection {
    pub(crate) fn into_scan(self) -> PyResult<Scan> {
        let Self(Data(start), end, limit, is_reverse, after) = self;
        let mut scan = match end {
            Some(Data(end)) => Scan::range(start, end),
            None => Scan::prefix(start),
        };
        if let Some(limit) = limit {
            let negative =
                |_| PyValueError::new_err(format!("the limit must be a number of keys, or None for all, not {limit}"));
            scan = scan.limit(usize::try_from(limit).map_err(negative)?);
        }
        if is_reverse {
            scan = scan.reverse();
        }
        match after {
            Some(Data(last)) => scan.after(last).map_err(|error| PyValueError::new_err(error.message().to_owned())),
            None => Ok(scan),
        }
    }
}

pub(crate) fn entry(pair: KeyValue) -> Entry {
    (pair.key, pair.value, pair.create_revision, pair.mod_revision, pair.version, pair.lease)
}

pub(crate) fn entries(pairs: Vec<KeyValue>) -> Vec<Entry> {
    pairs.into_iter().map(entry).collect()
}
