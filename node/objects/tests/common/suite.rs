//! The behavior that a folder and a bucket have in common.

use std::io::{self, Read};
use std::thread;

use flexlog_objects::{Error, ErrorKind, Listed, Objects};

pub fn kind<T: std::fmt::Debug>(result: Result<T, Error>) -> ErrorKind {
    result.unwrap_err().kind()
}

pub fn names(objects: &Objects, prefix: &str) -> Vec<String> {
    objects.list(prefix).unwrap().into_iter().map(|object| object.name).collect()
}

struct Broken;

impl Read for Broken {
    fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
        Err(io::Error::other("broken"))
    }
}

pub fn conforms(objects: &Objects) {
    assert!(objects.probe_conditional_writes().unwrap());
    assert_eq!(objects.list("").unwrap(), []);
    let missing = objects.get("a/b").unwrap_err();
    assert!(missing.is_missing() && missing.to_string().contains(&objects.describe("a/b")), "{missing}");
    assert_eq!(kind(objects.len("a/b")), ErrorKind::Missing);
    assert_eq!(kind(objects.get_range("a/b", 0..1)), ErrorKind::Missing);
    objects.delete("a/b").unwrap();

    objects.put("a/b", b"old").unwrap();
    objects.put("a/b", b"0123456789").unwrap();
    objects.put("a/empty", b"").unwrap();
    objects.put("ab=1", b"x").unwrap();
    assert_eq!(objects.get("a/b").unwrap(), b"0123456789");
    assert_eq!(objects.get("a/empty").unwrap(), b"");
    assert_eq!(kind(objects.get("a")), ErrorKind::Missing);
    assert_eq!(objects.len("a/b").unwrap(), 10);
    assert_eq!(objects.get_range("a/b", 3..10).unwrap(), b"3456789");
    assert_eq!(kind(objects.get_range("a/b", 3..11)), ErrorKind::Short);
    assert_eq!(kind(objects.get_range("a/b", 10..u64::MAX / 2)), ErrorKind::Short);
    assert_eq!(names(objects, "a"), ["a/b", "a/empty", "ab=1"]);
    assert_eq!(names(objects, "a/"), ["a/b", "a/empty"]);
    assert_eq!(objects.list("a/b").unwrap(), [Listed { name: "a/b".to_owned(), len: 10 }]);
    for name in ["", "/a", "a/", "a//b", "../a", "a/.b", "a b"] {
        assert_eq!(kind(objects.put(name, b"")), ErrorKind::Invalid, "{name}");
    }
    assert_eq!(kind(objects.list("../")), ErrorKind::Invalid);

    let tries: Vec<_> = thread::scope(|scope| {
        let threads: Vec<_> = (0..4).map(|nth| scope.spawn(move || objects.put_new("once", &[nth]))).collect();
        threads.into_iter().map(|thread| thread.join().unwrap().map_err(|error| error.kind())).collect()
    });
    let winner = usize::from(objects.get("once").unwrap()[0]);
    for (nth, tried) in tries.into_iter().enumerate() {
        assert_eq!(tried, if nth == winner { Ok(()) } else { Err(ErrorKind::Exists) });
    }

    // More than one part of an upload.
    let large = (0..251).collect::<Vec<u8>>().repeat(36_000);
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), &large).unwrap();
    assert_eq!(objects.put_file("large", file.path()).unwrap(), large.len() as u64);
    assert_eq!(kind(objects.put_from("large", &mut large[1..].chain(Broken))), ErrorKind::Source);
    assert!(objects.get("large").unwrap() == large, "a put that fails changes nothing");

    objects.delete("a/b").unwrap();
    assert_eq!(names(objects, ""), ["a/empty", "ab=1", "large", "once"]);
}
