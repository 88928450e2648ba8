//! The limit on open files. Every connection uses one descriptor.

use std::error::Error;
use std::io;

use rustix::io::Errno;
use rustix::process::{Resource, getrlimit};

/// Advice for an error that was caused by too many open files.
pub fn advice(error: &(dyn Error + 'static)) -> Option<String> {
    let mut causes = std::iter::successors(Some(error), |error: &&(dyn Error + 'static)| (*error).source());
    let code = causes.find_map(|cause| cause.downcast_ref::<io::Error>()?.raw_os_error())?;
    if code == Errno::MFILE.raw_os_error() {
        let limit = getrlimit(Resource::Nofile).current.map_or_else(|| "?".to_owned(), |limit| limit.to_string());
        Some(format!("this process may have {limit} files open, the limit of `ulimit -n`: raise it, and start again"))
    } else if code == Errno::NFILE.raw_os_error() {
        Some("all processes together have as many files open as the system allows: raise fs.file-max".to_owned())
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn advice_names_the_limit_only_if_it_is_the_cause() {
        let error = io::Error::from_raw_os_error(Errno::MFILE.raw_os_error());
        let advice = advice(&error).unwrap();
        assert!(
            advice.contains("ulimit -n") && advice.contains(&getrlimit(Resource::Nofile).current.unwrap().to_string())
        );
        assert_eq!(super::advice(&io::Error::from_raw_os_error(Errno::NOENT.raw_os_error())), None);
    }
}
