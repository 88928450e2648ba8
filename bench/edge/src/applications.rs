//! The applications.
