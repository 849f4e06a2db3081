//! Turns the errors of the client into the exceptions of `sinew._errors`.

use std::any::Any;

use pyo3::exceptions::PyRuntimeError;
use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;
use sinew_client::{Error, ErrorKind, Outcome};
use tonic::Code;

static TYPES: PyOnceLock<Types> = PyOnceLock::new();

struct Types {
    module: Py<PyModule>,
    applied: Py<PyAny>,
    not_applied: Py<PyAny>,
    unknown: Py<PyAny>,
}

/// The class of an exception. Each but the last has its name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Class {
    AlreadyCommitted,
    Closed,
    Compacted,
    Conflict,
    Denied,
    Error,
    FenceLost,
    JobFailed,
    LeaseLost,
    QueueFull,
    TaskExists,
    TaskNotFound,
    Timeout,
    Unavailable,
    Unsupported,
    /// A `RuntimeError`, so that no handler of failed calls hides the mistake.
    Misuse,
}

/// An exception that can be created without the interpreter.
pub(crate) struct Failure {
    pub(crate) class: Class,
    pub(crate) message: String,
    pub(crate) outcome: Outcome,
    /// The error of the client, if there is one.
    pub(crate) cause: Option<Box<Error>>,
}

pub(crate) fn load_types(py: Python<'_>) -> PyResult<()> {
    let load = || {
        let module = py.import("sinew._errors")?;
        let outcome = |name| module.getattr("Outcome")?.getattr(name).map(Bound::unbind);
        let (applied, not_applied, unknown) = (outcome("APPLIED")?, outcome("NOT_APPLIED")?, outcome("UNKNOWN")?);
        PyResult::Ok(Types { module: module.unbind(), applied, not_applied, unknown })
    };
    TYPES.get_or_try_init(py, load).map(drop)
}

impl Failure {
    pub(crate) fn new(class: Class, message: impl Into<String>) -> Self {
        Self { class, message: message.into(), outcome: Outcome::NotApplied, cause: None }
    }

    pub(crate) fn closed(message: &str) -> Self {
        Self::new(Class::Closed, message)
    }

    pub(crate) fn of_panic(panic: &(dyn Any + Send)) -> Self {
        let text = panic.downcast_ref::<String>().map(String::as_str).or_else(|| panic.downcast_ref().copied());
        Self::new(
            Class::Error,
            format!("the client has panicked, which is a bug in Sinew: {}", text.unwrap_or_default()),
        )
    }

    /// Converts an error, with another class if it has this kind.
    pub(crate) fn mapping(kind: ErrorKind, class: Class) -> impl Fn(Error) -> Self {
        move |error| if error.kind() == kind { Self { class, ..error.into() } } else { error.into() }
    }

    /// It calls only `__new__`, because `__init__` is Python code.
    fn exception<'py>(self, py: Python<'py>) -> PyResult<Bound<'py, PyAny>> {
        let types = TYPES.get(py).expect("the module has been initialized");
        let class = types.module.bind(py).getattr(format!("{:?}", self.class))?;
        let exception = class.call_method1("__new__", (&class, &self.message))?;
        exception.setattr("message", self.message)?;
        let outcome = match self.outcome {
            Outcome::Applied => &types.applied,
            Outcome::NotApplied => &types.not_applied,
            Outcome::Unknown => &types.unknown,
        };
        exception.setattr("outcome", outcome)?;
        let Some(cause) = self.cause else { return Ok(exception) };
        exception.setattr("status", cause.grpc_code().map(status_name))?;
        exception.setattr("code", cause.code().map(|code| code.name()))?;
        if let ErrorKind::AlreadyCommitted { revision } = cause.kind() {
            exception.setattr("revision", revision)?;
        }
        Ok(exception)
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let class = match error.kind() {
            // It is the lease of a commit's record, without which a lost response cannot be settled.
            _ if error.is_lease_lost() && error.outcome() == Outcome::Unknown => Class::Unavailable,
            _ if error.is_lease_lost() => Class::LeaseLost,
            ErrorKind::AlreadyCommitted { .. } => Class::AlreadyCommitted,
            ErrorKind::JobFailed => Class::JobFailed,
            // A handler of outages would repeat the write.
            _ if error.outcome() == Outcome::Applied => Class::Error,
            ErrorKind::Unavailable | ErrorKind::Tls => Class::Unavailable,
            ErrorKind::Authentication | ErrorKind::PermissionDenied => Class::Denied,
            ErrorKind::Unsupported => Class::Unsupported,
            ErrorKind::FenceLost => Class::FenceLost,
            ErrorKind::Compacted => Class::Compacted,
            ErrorKind::Conflict => Class::Conflict,
            ErrorKind::QueueFull => Class::QueueFull,
            ErrorKind::TaskExists => Class::TaskExists,
            ErrorKind::Timeout => Class::Timeout,
            ErrorKind::Nested => Class::Misuse,
            _ => Class::Error,
        };
        Self { class, message: error.message().to_owned(), outcome: error.outcome(), cause: Some(Box::new(error)) }
    }
}

impl From<Failure> for PyErr {
    fn from(failure: Failure) -> Self {
        if failure.class == Class::Misuse {
            return PyRuntimeError::new_err(failure.message);
        }
        Python::attach(|py| failure.exception(py).map_or_else(|error| error, Self::from_value))
    }
}

/// The name in gRPC's specification.
const fn status_name(code: Code) -> &'static str {
    match code {
        Code::Ok => "OK",
        Code::Cancelled => "CANCELLED",
        Code::Unknown => "UNKNOWN",
        Code::InvalidArgument => "INVALID_ARGUMENT",
        Code::DeadlineExceeded => "DEADLINE_EXCEEDED",
        Code::NotFound => "NOT_FOUND",
        Code::AlreadyExists => "ALREADY_EXISTS",
        Code::PermissionDenied => "PERMISSION_DENIED",
        Code::ResourceExhausted => "RESOURCE_EXHAUSTED",
        Code::FailedPrecondition => "FAILED_PRECONDITION",
        Code::Aborted => "ABORTED",
        Code::OutOfRange => "OUT_OF_RANGE",
        Code::Unimplemented => "UNIMPLEMENTED",
        Code::Internal => "INTERNAL",
        Code::Unavailable => "UNAVAILABLE",
        Code::DataLoss => "DATA_LOSS",
        Code::Unauthenticated => "UNAUTHENTICATED",
    }
}
