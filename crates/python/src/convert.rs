//! Converts arguments, results and errors.

use std::{convert::Infallible, time::Duration};

use client::{Kind, Pair, Sum, VersionedPair};
use pyo3::{
    IntoPyObjectExt as _,
    exceptions::{PyTypeError, PyValueError},
    import_exception,
    prelude::*,
    types::{PyByteArray, PyBytes, PyMemoryView, PyString},
};
use types::{Bytes, Code, KeyMode, KeyRange, TimeStamp};

import_exception!(tinykv._errors, Error);
import_exception!(tinykv._errors, ConflictError);
import_exception!(tinykv._errors, HistoryCollectedError);
import_exception!(tinykv._errors, InvalidCounterError);
import_exception!(tinykv._errors, KeyExistsError);
import_exception!(tinykv._errors, RejectedError);
import_exception!(tinykv._errors, UnavailableError);
import_exception!(tinykv._errors, UndeterminedError);

/// An exception that `?` can create from a client error.
pub(crate) struct Failure(PyErr);

impl From<client::Error> for Failure {
    fn from(error: client::Error) -> Failure {
        let key = error.key().cloned().map(Data);
        let args = (error.to_string(), error.code().entry().code, remedy(&error), key);
        Failure(match error.kind() {
            Kind::Refused if error.code() == Code::KeyExists => KeyExistsError::new_err(args),
            Kind::Refused if error.code() == Code::BelowSafePoint => {
                HistoryCollectedError::new_err(args)
            }
            Kind::Refused if error.code() == Code::InvalidCounter => {
                InvalidCounterError::new_err(args)
            }
            Kind::Conflict => ConflictError::new_err(args),
            Kind::Refused => RejectedError::new_err(args),
            Kind::Unavailable => UnavailableError::new_err(args),
            Kind::Undetermined => UndeterminedError::new_err(args),
            Kind::Bug => Error::new_err(args),
        })
    }
}

/// Replaces the remedies that name options of the command line.
fn remedy(error: &client::Error) -> &'static str {
    match error.code() {
        Code::SchedulerUnreachable if error.cause().is_none() => {
            "start a local cluster with `tinykv dev`, or check the client's `endpoints` and `tls`"
        }
        Code::Timeout => "retry, raise the client's `timeout`, or run `tinykv status`",
        Code::KeyModeConflict => {
            "use `client.raw` only in a cluster of raw keys, and the other methods only in one of \
             transactional keys; `tinykv dev --data tinykv-v2 --config storage.api=v2` starts a \
             cluster with both kinds"
        }
        Code::TtlNotEnabled => {
            "use `client` without `raw`, because transactional keys can expire in API mode v1 too"
        }
        Code::ApiVersionMismatch => {
            "keyspaces need a cluster that was created with `--config storage.api=v2`, and mode \
             v1ttl has only raw keys"
        }
        Code::TlsMismatch | Code::InvalidCertificate => {
            "if the cluster uses TLS, pass `tls=tinykv.TLS(ca, cert, key)` with its CA and a \
             certificate that this CA has issued; otherwise omit `tls`"
        }
        _ => error.help(),
    }
}

/// A result that logs a warning if its call has missed keys of the other kind.
pub(crate) struct Hinted<T> {
    pub(crate) value: T,
    pub(crate) missed: Option<KeyMode>,
}

impl<'py, T: IntoPyObject<'py>> IntoPyObject<'py> for Hinted<T> {
    type Target = PyAny;
    type Output = Bound<'py, PyAny>;
    type Error = PyErr;

    fn into_pyobject(self, py: Python<'py>) -> PyResult<Self::Output> {
        if let Some(mode) = self.missed {
            let api = if mode == KeyMode::Raw { "`client.raw`" } else { "`client` without `raw`" };
            let message = format!("only {mode} keys match this call; use {api} for them");
            py.import("tinykv._session")?.getattr("log")?.call_method1("warning", (message,))?;
        }
        self.value.into_bound_py_any(py)
    }
}

impl From<PyErr> for Failure {
    fn from(error: PyErr) -> Failure {
        Failure(error)
    }
}

impl From<Failure> for PyErr {
    fn from(failure: Failure) -> PyErr {
        failure.0
    }
}

pub(crate) fn rejected(message: impl Into<String>, remedy: &'static str) -> PyErr {
    RejectedError::new_err((message.into(), Code::InvalidRequest.entry().code, remedy))
}

/// A key or a value. An argument can also be a string, which stands for its UTF-8 bytes.
pub(crate) struct Data(pub(crate) Bytes);

impl FromPyObject<'_, '_> for Data {
    type Error = PyErr;

    fn extract(object: Borrowed<'_, '_, PyAny>) -> PyResult<Data> {
        if let Ok(bytes) = object.cast::<PyBytes>() {
            Ok(Data(Bytes::copy_from_slice(bytes.as_bytes())))
        } else if let Ok(text) = object.cast::<PyString>() {
            Ok(Data(text.to_str()?.to_owned().into()))
        } else if object.is_instance_of::<PyByteArray>() || object.is_instance_of::<PyMemoryView>()
        {
            Ok(Data(PyByteArray::from(&object)?.to_vec().into()))
        } else {
            let name = object.get_type().name()?;
            Err(PyTypeError::new_err(format!("expected bytes or str, not {name}")))
        }
    }
}

impl<'py> IntoPyObject<'py> for Data {
    type Target = PyBytes;
    type Output = Bound<'py, PyBytes>;
    type Error = Infallible;

    fn into_pyobject(self, py: Python<'py>) -> Result<Self::Output, Infallible> {
        Ok(PyBytes::new(py, &self.0))
    }
}

/// Any iterable of keys.
pub(crate) struct Keys(pub(crate) Vec<Bytes>);

impl FromPyObject<'_, '_> for Keys {
    type Error = PyErr;

    fn extract(object: Borrowed<'_, '_, PyAny>) -> PyResult<Keys> {
        // A string is an iterable of valid keys too.
        if object.extract::<Data>().is_ok() {
            return Err(PyTypeError::new_err("expected a collection of keys, not a single key"));
        }
        let keys = object.try_iter()?.map(|key| Ok(key?.extract::<Data>()?.0));
        keys.collect::<PyResult<_>>().map(Keys)
    }
}

/// The keys that a start, an end and a prefix all allow.
pub(crate) struct Range(pub(crate) KeyRange);

impl FromPyObject<'_, '_> for Range {
    type Error = PyErr;

    fn extract(object: Borrowed<'_, '_, PyAny>) -> PyResult<Range> {
        let bounds: [Option<Data>; 3] = object.extract()?;
        // TiKV's clients take an empty end for no bound, whereas a slice takes it for no keys.
        if bounds[1].as_ref().is_some_and(|end| end.0.is_empty()) {
            return Err(PyValueError::new_err(
                "end is empty: pass None for a range without an end",
            ));
        }

        let [start, end, prefix] = bounds.map(|bound| bound.map(|it| it.0).unwrap_or_default());
        Ok(Range(KeyRange::prefix(prefix).intersect(&KeyRange::new(start, end))))
    }
}

/// A positive number of seconds, or a `timedelta`.
pub(crate) struct Seconds(pub(crate) Duration);

impl FromPyObject<'_, '_> for Seconds {
    type Error = PyErr;

    fn extract(object: Borrowed<'_, '_, PyAny>) -> PyResult<Seconds> {
        let seconds: f64 = match object.getattr_opt("total_seconds")? {
            Some(method) => method.call0()?.extract()?,
            None => object.extract()?,
        };
        if !(1e-9..=f64::from(u32::MAX)).contains(&seconds) {
            let message =
                format!("expected a positive duration below 136 years, not {seconds:?} s");
            return Err(PyValueError::new_err(message));
        }
        Ok(Seconds(Duration::from_secs_f64(seconds)))
    }
}

/// Like [`Seconds`], but may be zero.
pub(crate) struct Wait(pub(crate) Duration);

impl FromPyObject<'_, '_> for Wait {
    type Error = PyErr;

    fn extract(object: Borrowed<'_, '_, PyAny>) -> PyResult<Wait> {
        Ok(Wait(if object.is_truthy()? { object.extract::<Seconds>()?.0 } else { Duration::ZERO }))
    }
}

/// A value with its version and its expiry time.
pub(crate) struct Versioned(pub(crate) VersionedPair);

impl<'py> IntoPyObject<'py> for Versioned {
    type Target = PyAny;
    type Output = Bound<'py, PyAny>;
    type Error = PyErr;

    fn into_pyobject(self, py: Python<'py>) -> PyResult<Self::Output> {
        let VersionedPair { value, version, deadline, .. } = self.0;
        let version = (version != TimeStamp::ZERO).then_some(version.0);
        let fields = (Data(value), version, deadline.map(client::Deadline::unix_ms));
        py.import("tinykv._types")?.call_method1("Versioned", fields)
    }
}

/// The result of an addition outside a transaction.
pub(crate) struct Added(pub(crate) Sum);

impl<'py> IntoPyObject<'py> for Added {
    type Target = PyAny;
    type Output = Bound<'py, PyAny>;
    type Error = PyErr;

    fn into_pyobject(self, py: Python<'py>) -> PyResult<Self::Output> {
        let sum = py.import("tinykv._types")?.call_method1("Sum", (self.0.value,))?;
        sum.setattr("version", self.0.version.0)?;
        Ok(sum)
    }
}

pub(crate) fn to_tuples(pairs: Vec<Pair>) -> Vec<(Data, Data)> {
    pairs.into_iter().map(|pair| (Data(pair.key), Data(pair.value))).collect()
}
