//! The conformance suite of all devices.

use std::io::ErrorKind;
#[cfg(feature = "pmem2")]
use std::path::Path;
use std::process::{Command, Output};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use flexlog_protocol::media::{Device, FenceId};
use flexlog_storage_pm::device::{
    AnyDevice, DeviceKind, FileDevice, Flush, Mapping, MmapDevice, SimMedia, SplitMix, device_for,
};

#[cfg(feature = "pmem2")]
use flexlog_storage_pm::device::Pmem2Device;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

const LIMIT: u64 = 8 << 20;

/// Set in child processes, which run tests that need their own environment or limits.
const CHILD: &str = "FLEXLOG_DEVICES_CHILD";
/// Overrides the granularity that libpmem2 detects. Set in children that run the suite on the pmem2 device.
const FORCE_GRANULARITY: &str = "PMEM2_FORCE_GRANULARITY";

fn is_child() -> bool {
    std::env::var_os(CHILD).is_some()
}

/// Runs exactly these tests in a child process, and asserts that they pass.
fn passes_in_child(tests: &[&str], variables: &[(&str, &str)]) {
    // Ignore SIGXFSZ, so that a write beyond the file size limit returns an error.
    let mut child = Command::new("sh");
    child.args(["-c", "trap '' XFSZ; exec \"$0\" --exact \"$@\""]).arg(std::env::current_exe().unwrap());
    child.args(tests.iter().map(|test| format!("devices::{test}")));
    child.env_remove(FORCE_GRANULARITY).env_remove("FLEXLOG_FLUSH").env(CHILD, "1").envs(variables.iter().copied());
    let Output { status, stdout, stderr } = child.output().unwrap();
    let output = String::from_utf8_lossy(&stdout).into_owned() + &String::from_utf8_lossy(&stderr);
    assert!(status.success(), "{variables:?}: {output}");
    assert!(output.contains(&format!("{} passed", tests.len())), "{variables:?}: {output}");
}

/// Opens the same device at each call.
type Open = Box<dyn FnMut() -> Box<dyn Device>>;

/// A folder on tmpfs, or `None` if this machine has none.
fn memory_folder() -> Option<tempfile::TempDir> {
    let folder = tempfile::tempdir_in("/dev/shm").ok()?;
    (device_for(folder.path()).unwrap() == DeviceKind::Mmap).then_some(folder)
}

/// The tests that every device passes.
#[cfg(feature = "pmem2")]
const SUITE: [&str; 4] = [
    "it_starts_empty_and_grows_with_zeros",
    "access_beyond_the_end_is_refused_and_changes_nothing",
    "fence_ids_increase_and_waiting_completes_a_fence",
    "writes_are_readable_at_once_during_a_fence_and_after_reopening",
];

fn with_each_device(test: impl Fn(&str, Open)) {
    #[cfg(feature = "pmem2")]
    if is_child() {
        let folder = memory_folder().expect("these tests need a tmpfs at /dev/shm");
        let path = folder.path().join("area");
        return test("pmem2", Box::new(move || Box::new(Pmem2Device::open(&path).unwrap())));
    }
    let media = SimMedia::new(LIMIT);
    test("sim", Box::new(move || Box::new(media.device())));
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("area");
    test("file", Box::new(move || Box::new(FileDevice::open(&path, LIMIT).unwrap())));
    let folder = memory_folder().expect("these tests need a tmpfs at /dev/shm");
    for prefault in [false, true] {
        let path = folder.path().join(format!("area-{prefault}"));
        let mapping = Mapping { limit: LIMIT, prefault };
        test("mmap", Box::new(move || Box::new(MmapDevice::open(&path, mapping).unwrap())));
    }
    for flush in Flush::here() {
        let path = folder.path().join(format!("area-{}", flush.name()));
        let mapping = Mapping { limit: LIMIT, prefault: false };
        let open = move || Box::new(MmapDevice::open_with(&path, mapping, flush).unwrap()) as Box<dyn Device>;
        test(&format!("mmap, {}", flush.name()), Box::new(open));
    }
}

fn read(device: &dyn Device, at: u64, len: usize) -> Vec<u8> {
    let mut bytes = vec![0xee; len];
    device.read(at, &mut bytes).unwrap();
    if let Some(slice) = device.slice(at, len) {
        assert_eq!(slice, bytes);
    }
    bytes
}

#[test]
fn it_starts_empty_and_grows_with_zeros() {
    with_each_device(|name, mut open| {
        let mut device = open();
        assert!(device.is_empty() && !device.describe().is_empty(), "{name}");
        device.grow(4096).unwrap();
        device.write(0, &[b"abc"]).unwrap();
        device.grow(1 << 20).unwrap();
        device.grow(4096).unwrap();
        assert_eq!(device.len(), 1 << 20, "{name}: it never shrinks");
        let bytes = read(&*device, 0, 1 << 20);
        assert!(bytes.starts_with(b"abc") && bytes[3..].iter().all(|byte| *byte == 0), "{name}");
    });
}

#[test]
fn access_beyond_the_end_is_refused_and_changes_nothing() {
    with_each_device(|name, mut open| {
        let mut device = open();
        device.grow(4096).unwrap();
        assert!(device.write(4090, &[b"1234567"]).is_err(), "{name}");
        assert!(device.write(u64::MAX, &[b"1"]).is_err(), "{name}");
        assert_eq!(device.read(4095, &mut [0; 2]).unwrap_err().kind(), ErrorKind::UnexpectedEof, "{name}");
        assert!(device.slice(4095, 2).is_none(), "{name}");
        device.write(4090, &[b"123456"]).unwrap();
        assert_eq!(read(&*device, 4088, 8), b"\0\x00123456", "{name}");
    });
}

#[test]
fn fence_ids_increase_and_waiting_completes_a_fence() {
    with_each_device(|name, mut open| {
        let mut device = open();
        device.grow(4096).unwrap();
        let woken = Arc::new(AtomicU64::new(0));
        let count = Arc::clone(&woken);
        device.on_fenced(Box::new(move || {
            count.fetch_add(1, Ordering::SeqCst);
        }));
        for n in 1..=20 {
            device.write(n * 64, &[&n.to_le_bytes()]).unwrap();
            let fence = device.fence().unwrap();
            assert_eq!(fence, FenceId(n), "{name}");
            device.wait(fence).unwrap();
            assert_eq!(device.fenced().unwrap(), fence, "{name}");
        }
        drop(device);
        let expected = if name == "file" { 20 } else { 0 };
        assert_eq!(woken.load(Ordering::SeqCst), expected, "{name}: only asynchronous fences call the listener");
    });
}

#[test]
fn writes_are_readable_at_once_during_a_fence_and_after_reopening() {
    with_each_device(|name, mut open| {
        let mut device = open();
        device.grow(LIMIT).unwrap();
        let mut model = vec![0; LIMIT as usize];
        let mut draw = SplitMix(7);
        let mut at = 0;
        let mut last = FenceId(0);
        for step in 0..3000_u64 {
            // Mostly write forward like a log, overlapping the last write's padding; sometimes jump elsewhere.
            at = match draw.draw() % 8 {
                0 => draw.draw() % (LIMIT - 70_000),
                1..=2 => at / 64 * 64 + draw.draw() % 64,
                3..=4 => at.saturating_sub(draw.draw() % 64),
                _ => at,
            };
            let mut parts: Vec<Vec<u8>> = (0..1 + draw.draw() % 4)
                .map(|_| {
                    let len = [0, 1, 7, 8, 63, 64, 65, 200, 1000, 9000][(draw.draw() % 10) as usize];
                    (0..len).map(|_| draw.draw() as u8).collect()
                })
                .collect();
            if draw.draw().is_multiple_of(2) {
                // Pad to the end of a line, as the log does.
                let end = at + parts.concat().len() as u64;
                parts.push(vec![step as u8; (end.next_multiple_of(64) - end) as usize]);
            }
            let parts: Vec<&[u8]> = parts.iter().map(Vec::as_slice).collect();
            device.write(at, &parts).unwrap();
            let bytes = parts.concat();
            model[at as usize..at as usize + bytes.len()].copy_from_slice(&bytes);
            at += bytes.len() as u64;
            if at > LIMIT - 70_000 {
                at = 0;
            }
            if step % 7 == 0 && device.fenced().unwrap() >= last {
                last = device.fence().unwrap();
            }
            let from = draw.draw() % (LIMIT - 5000);
            assert!(read(&*device, from, 5000) == model[from as usize..from as usize + 5000], "{name}: step {step}");
            let near = at.saturating_sub(3000);
            assert!(read(&*device, near, 4000) == model[near as usize..near as usize + 4000], "{name}: step {step}");
        }
        device.wait(last).unwrap();
        let fence = device.fence().unwrap();
        device.wait(fence).unwrap();
        drop(device);
        let device = open();
        assert!(read(&*device, 0, LIMIT as usize) == model, "{name}: after reopening");
    });
}

#[test]
fn growth_beyond_the_limit_leaves_the_device_unchanged() {
    let media = SimMedia::new(LIMIT);
    let folder = memory_folder().unwrap();
    let mapping = Mapping { limit: LIMIT, prefault: false };
    let mmap = MmapDevice::open(&folder.path().join("area"), mapping).unwrap();
    for mut device in [Box::new(media.device()) as Box<dyn Device>, Box::new(mmap)] {
        device.grow(LIMIT).unwrap();
        assert_eq!(device.grow(LIMIT + (65 << 20)).unwrap_err().kind(), ErrorKind::StorageFull);
        assert_eq!(device.len(), LIMIT);
        device.write(LIMIT - 8, &[b"the last"]).unwrap();
    }
}

#[test]
fn mmap_refuses_a_disk_by_name() {
    let folder = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).unwrap();
    if device_for(folder.path()).unwrap() == DeviceKind::Mmap {
        return;
    }
    let path = folder.path().join("area");
    let error = MmapDevice::open(&path, Mapping { limit: LIMIT, prefault: false }).unwrap_err().to_string();
    assert!(error.contains(&path.display().to_string()) && error.contains("file device"), "{error}");
}

#[test]
fn a_failed_fence_is_final() {
    let media = SimMedia::new(LIMIT);
    let mut device = media.device();
    device.grow(4096).unwrap();
    media.fail_fence(2);
    device.fence().unwrap();
    assert!(device.fence().is_err() && device.fenced().is_err() && device.fence().is_err());
    assert!(device.write(0, &[b"x"]).is_err());
}

/// Limits the size of the files that this process writes.
fn limit_files(bytes: u64) {
    let Rlimit { maximum, .. } = getrlimit(Resource::Fsize);
    setrlimit(Resource::Fsize, Rlimit { current: Some(bytes), maximum }).unwrap();
}

#[test]
fn a_disk_error_of_the_file_device_is_final() {
    if !is_child() {
        return passes_in_child(&["a_disk_error_of_the_file_device_is_final"], &[]);
    }
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("area");
    let mut device = FileDevice::open(&path, LIMIT).unwrap();
    device.grow(1 << 20).unwrap();
    limit_files(64 << 10);
    device.write(0, &[b"fits"]).unwrap();
    let fence = device.fence().unwrap();
    device.wait(fence).unwrap();
    device.write(512 << 10, &[b"does not"]).unwrap();
    let fence = device.fence().unwrap();
    let error = device.wait(fence).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::FileTooLarge, "{error}");
    assert!(error.to_string().contains(&path.display().to_string()), "{error}");
    // The error persists after the medium recovers.
    limit_files(LIMIT);
    device.write(0, &[b"more"]).unwrap();
    for refused in [device.fenced().map(drop), device.fence().map(drop), device.wait(FenceId(1))] {
        assert_eq!(refused.unwrap_err().to_string(), error.to_string());
    }
}

#[test]
fn a_full_medium_leaves_the_device_unchanged() {
    if !is_child() {
        let granularity = (FORCE_GRANULARITY, "CACHE_LINE");
        return passes_in_child(&["a_full_medium_leaves_the_device_unchanged"], &[granularity]);
    }
    let disk = tempfile::tempdir().unwrap();
    let memory = memory_folder().unwrap();
    let file = FileDevice::open(&disk.path().join("area"), LIMIT).unwrap();
    let mapping = Mapping { limit: LIMIT, prefault: false };
    let mmap = MmapDevice::open(&memory.path().join("area"), mapping).unwrap();
    #[cfg_attr(not(feature = "pmem2"), allow(unused_mut))]
    let mut devices: Vec<Box<dyn Device>> = vec![Box::new(file), Box::new(mmap)];
    #[cfg(feature = "pmem2")]
    devices.push(Box::new(Pmem2Device::open(&memory.path().join("area-pmem2")).unwrap()));
    limit_files(1 << 20);
    for mut device in devices {
        let name = device.describe();
        device.grow(64 << 10).unwrap();
        device.write(100, &[b"before"]).unwrap();
        let error = device.grow(2 << 20).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::FileTooLarge, "{name}: {error}");
        assert_eq!(device.len(), 64 << 10, "{name}");
        device.write((64 << 10) - 5, &[b"after"]).unwrap();
        assert_eq!(read(&*device, 100, 6), b"before", "{name}");
        device.grow(1 << 20).unwrap();
        device.write((1 << 20) - 3, &[b"end"]).unwrap();
        let fence = device.fence().unwrap();
        device.wait(fence).unwrap();
        assert_eq!(read(&*device, (64 << 10) - 5, 6), b"after\0", "{name}");
    }
}

#[test]
fn the_environment_selects_the_flush_method_of_mmap() {
    if !is_child() {
        let run = |requested| {
            passes_in_child(&["the_environment_selects_the_flush_method_of_mmap"], &[("FLEXLOG_FLUSH", requested)]);
        };
        for method in [Flush::Clwb, Flush::ClflushOpt, Flush::Clflush, Flush::Msync] {
            run(method.name());
        }
        return run("sfence");
    }
    let requested = std::env::var("FLEXLOG_FLUSH").unwrap();
    let folder = memory_folder().unwrap();
    let opened = MmapDevice::open(&folder.path().join("area"), Mapping { limit: LIMIT, prefault: false });
    if Flush::here().iter().any(|method| method.name() == requested) {
        assert!(opened.unwrap().describe().contains(&format!(", {requested} ")));
    } else {
        let error = opened.unwrap_err().to_string();
        assert!(error.contains(&format!("FLEXLOG_FLUSH is `{requested}`")) && error.contains("msync"), "{error}");
    }
}

#[cfg(feature = "pmem2")]
#[test]
fn pmem2_passes_the_suite_at_each_supported_granularity() {
    for granularity in ["CACHE_LINE", "BYTE"] {
        passes_in_child(&SUITE, &[(FORCE_GRANULARITY, granularity)]);
    }
}

#[cfg(feature = "pmem2")]
#[test]
fn pmem2_describes_its_medium_and_guarantee() {
    if !is_child() {
        for granularity in ["CACHE_LINE", "BYTE"] {
            passes_in_child(&["pmem2_describes_its_medium_and_guarantee"], &[(FORCE_GRANULARITY, granularity)]);
        }
        return;
    }
    let granularity = std::env::var(FORCE_GRANULARITY).unwrap().to_lowercase().replace('_', " ");
    let disk = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).unwrap();
    let memory = memory_folder().unwrap();
    for (folder, on) in [(&disk, "the page cache of a disk"), (&memory, "tmpfs")] {
        let device = Pmem2Device::open(&folder.path().join("area")).unwrap();
        let forced = format!("granularity {granularity}, forced by PMEM2_FORCE_GRANULARITY");
        assert_eq!(device.describe(), format!("pmem2 on {on}, {forced} (does not outlive the machine)"));
    }
}

#[cfg(feature = "pmem2")]
#[test]
fn pmem2_refuses_an_area_that_needs_msync_by_name() {
    if !is_child() {
        let name = "pmem2_refuses_an_area_that_needs_msync_by_name";
        passes_in_child(&[name], &[(FORCE_GRANULARITY, "PAGE")]);
        // Neither a disk nor tmpfs is persistent memory, so libpmem2 also detects this by itself.
        return passes_in_child(&[name], &[]);
    }
    let disk = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).unwrap();
    let memory = memory_folder().unwrap();
    for folder in [&disk, &memory] {
        let path = folder.path().join("area");
        for left in [None, Some(8192)] {
            if let Some(len) = left {
                std::fs::write(&path, vec![7; len]).unwrap();
            }
            let error = Pmem2Device::open(&path).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Unsupported, "{error}");
            let text = error.to_string();
            assert!(text.starts_with(&path.display().to_string()), "{text}");
            assert!(text.contains("PAGE") && text.contains("file device"), "{text}");
            assert_eq!(path.metadata().ok().map(|file| file.len() as usize), left, "the file is unchanged");
        }
    }
}

#[cfg(feature = "pmem2")]
#[test]
fn pmem2_refuses_other_special_files() {
    let error = Pmem2Device::open(Path::new("/dev/null")).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unsupported, "{error}");
    assert!(error.to_string().starts_with("/dev/null: "), "{error}");
    assert!(Pmem2Device::open(Path::new("/dev/shm")).is_err());
}

#[test]
fn the_device_is_chosen_by_file_system() {
    let folder = memory_folder().unwrap();
    assert_eq!(device_for(folder.path()).unwrap(), DeviceKind::Mmap);
    let device =
        AnyDevice::Mmap(MmapDevice::open(&folder.path().join("a"), Mapping { limit: LIMIT, prefault: false }).unwrap());
    assert!(device.describe().contains("does not outlive the machine"));
}
