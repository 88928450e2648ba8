//! Disks as they are: `flexlog up` on a small file system of its own, on a loop device whose file is on a tmpfs. Where that is full,
//! the disk refuses writes to blocks that it has not taken before, as a thin volume does.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use flexlog_testkit::{Server, binary, skipped, text, tool, turn};
use tempfile::TempDir;

/// How long something that must come may take.
const PATIENCE: Duration = Duration::from_secs(60);

/// Runs a program of the system; what it said is in the error.
fn system(program: &str, args: &[&str]) -> Result<String, String> {
    let output = Command::new(program).args(args).stdin(Stdio::null()).output().map_err(|error| error.to_string())?;
    let said = text(&output.stdout) + &text(&output.stderr);
    if output.status.success() { Ok(said.trim().to_owned()) } else { Err(format!("{program} {args:?}: {said}")) }
}

/// A file system on a disk that can be full below it. What it made is gone when this is dropped.
struct Disk {
    folder: TempDir,
    device: String,
}

impl Disk {
    /// Of so many MiB; what is below it has 300. `None`, said loudly, where this machine does not let us.
    fn make(make: &[&str], size: u64) -> Option<Self> {
        if !rustix::process::geteuid().is_root() {
            skipped("loop devices and mounts need root");
            return None;
        }
        if tool(make[0]).is_none() {
            skipped(&format!("no `{}` on this machine", make[0]));
            return None;
        }
        let folder = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        let mut disk = Self { folder, device: String::new() };
        match disk.mount(make, size) {
            Ok(()) => Some(disk),
            Err(error) => {
                skipped(&format!("no file system of its own can be mounted: {error}"));
                None
            }
        }
    }

    fn mount(&mut self, make: &[&str], size: u64) -> Result<(), String> {
        let (below, image, top) = (self.below(), self.below().join("disk"), self.top());
        fs::create_dir(&below).and_then(|()| fs::create_dir(&top)).map_err(|error| error.to_string())?;
        system("mount", &["-t", "tmpfs", "-o", "size=300m", "none", path(&below)])?;
        let size = format!("{size}MiB");
        let allocate = || system("fallocate", &["--length", &size, path(&image)]);
        allocate()?;
        system(make[0], &[&make[1..], &[path(&image)]].concat())?;
        // It may have made holes.
        allocate()?;
        self.device = system("losetup", &["--find", "--show", path(&image)])?;
        // A page at a time: of a longer write of which only a part finds room, the loop device says that all of it went well.
        let queue = Path::new("/sys/block").join(Path::new(&self.device).file_name().unwrap()).join("queue");
        fs::write(queue.join("max_sectors_kb"), "4").map_err(|error| error.to_string())?;
        self.mount_again()
    }

    fn mount_again(&self) -> Result<(), String> {
        system("mount", &[&self.device, path(&self.top())]).map(drop)
    }

    /// What a power cut leaves: what is in memory is gone. It must not be in use.
    fn power_cycle(&self) {
        system("umount", &[path(&self.top())]).unwrap();
        // The block device has a cache of its own.
        system("blockdev", &["--flushbufs", &self.device]).unwrap();
        self.mount_again().unwrap();
    }

    fn below(&self) -> PathBuf {
        self.folder.path().join("below")
    }

    fn top(&self) -> PathBuf {
        self.folder.path().join("top")
    }

    /// From now on it refuses writes to what of `area` was never written, and takes all others: those of the file system too,
    /// which would end without.
    fn refuse(&self, area: &Path) {
        system("sync", &["--file-system", path(&self.top())]).unwrap();
        for line in system("filefrag", &["-v", "-b4096", path(area)]).unwrap().lines() {
            let numbers = || line.split(|c: char| !c.is_ascii_digit()).filter_map(|number| number.parse::<u64>().ok());
            // Which it is, from and to in the file, from and to on the disk, how many.
            let numbers: Vec<u64> = if line.contains("unwritten") { numbers().collect() } else { continue };
            let (offset, length) = ((numbers[3] * 4096).to_string(), (numbers[5] * 4096).to_string());
            let image = self.below().join("disk");
            system("fallocate", &["--punch-hole", "--offset", &offset, "--length", &length, path(&image)]).unwrap();
        }
        let mut file = File::create(self.below().join("filler")).unwrap();
        while file.write_all(&[1; 4096]).is_ok() {}
    }

    fn make_room(&self) {
        fs::remove_file(self.below().join("filler")).unwrap();
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // Whatever is not there any more, or never was, is no matter.
        let _ = system("umount", &["--lazy", path(&self.top())]);
        if !self.device.is_empty() {
            let _ = system("losetup", &["--detach", &self.device]);
        }
        let _ = system("umount", &["--lazy", path(&self.below())]);
    }
}

fn path(path: &Path) -> &str {
    path.to_str().unwrap()
}

const EXT4: [&str; 4] = ["mkfs.ext4", "-q", "-b", "4096"];

fn up(disk: &Disk, more: &[&str]) -> Server {
    try_up(disk, more).unwrap_or_else(|errors| panic!("`up` ended: {errors}"))
}

fn try_up(disk: &Disk, more: &[&str]) -> Result<Server, String> {
    let mut command = Command::new(binary());
    command.args(["up", "--listen", "127.0.0.1:0", "--segment", "8388608", "--dir"]).arg(disk.top().join("data"));
    command.args(more);
    Server::spawn(command).map_err(|(_, errors)| errors)
}

/// Waits for what must come.
fn until(what: &str, mut done: impl FnMut() -> bool) {
    let began = Instant::now();
    while !done() {
        assert!(began.elapsed() < PATIENCE, "{what} did not come");
    }
}

/// Lines that need blocks which the disk has not taken before.
fn large(name: &str, count: usize) -> String {
    (0..count).map(|i| format!("{name} {i} {}\n", "x".repeat(100_000))).collect()
}

/// Has the disk refuse writes while something is appended. Gives the client that waits.
fn refuse(disk: &Disk, server: &Server) -> Child {
    disk.refuse(&disk.top().join("data/replica-1/area"));
    let input = disk.folder.path().join("input");
    fs::write(&input, large("open", 30)).unwrap();
    let mut client = server.command(&["append", "orders"]);
    client.stdin(File::open(&input).unwrap()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let client = client.spawn().unwrap();
    until("word of the full disk", || server.run(&["status"]).contains("writes wait for room"));
    client
}

#[test]
fn after_a_disk_refused_writes_only_what_it_has_counts() {
    let _turn = turn();
    let Some(disk) = Disk::make(&EXT4, 250) else { return };
    // A single replica has no peer to repair it.
    let server = up(&disk, &["--replicas", "1"]);
    let before = large("before", 5);
    server.run_with(&["append", "orders"], before.as_bytes());
    let mut client = refuse(&disk, &server);
    server.kill();
    client.kill().unwrap();
    client.wait().unwrap();
    disk.make_room();

    // What can be read in memory now is not on the disk. Some kernels refuse to read it until the next mount.
    let server = try_up(&disk, &[]).unwrap_or_else(|errors| {
        assert!(errors.contains("is in a bad block") && errors.contains("remount its file system"), "{errors}");
        disk.power_cycle();
        up(&disk, &[])
    });
    server.run_with(&["append", "orders"], large("after", 2).as_bytes());
    let acknowledged = server.run(&["read", "orders", "--from", "0.0"]);
    assert!(acknowledged.starts_with(&before) && acknowledged.ends_with(&large("after", 2)));
    server.kill();
    disk.power_cycle();
    let server = up(&disk, &[]);
    assert!(server.run(&["read", "orders", "--from", "0.0"]) == acknowledged, "what was acknowledged is there");
    let (status, errors) = server.terminate();
    assert!(status.success() && !errors.contains("damaged"), "{status} {errors}");
}

#[test]
fn appends_go_on_once_the_disk_takes_writes_again() {
    let _turn = turn();
    let Some(disk) = Disk::make(&EXT4, 250) else { return };
    let server = up(&disk, &["--replicas", "1"]);
    server.run_with(&["append", "orders"], b"start\n");
    let client = refuse(&disk, &server);
    disk.make_room();
    let output = client.wait_with_output().unwrap();
    assert!(output.status.success(), "{}", text(&output.stderr));
    assert!(!server.run(&["status"]).contains("writes wait for room"));
    server.kill();
    disk.power_cycle();
    let server = up(&disk, &[]);
    assert!(server.run(&["read", "orders", "--from", "0.0"]) == "start\n".to_owned() + &large("open", 30));
}

#[test]
fn a_file_system_that_cannot_reserve_space_is_given_zeros() {
    let _turn = turn();
    let Some(disk) = Disk::make(&["mkfs.ext3", "-q"], 250) else { return };
    let server = up(&disk, &["--replicas", "1"]);
    let lines = large("one", 200);
    server.run_with(&["append", "orders"], lines.as_bytes());
    server.kill();
    let server = up(&disk, &[]);
    assert!(server.run(&["read", "orders", "--from", "0.0"]) == lines);
}

#[test]
fn a_full_btrfs_takes_what_the_area_has_room_for() {
    let _turn = turn();
    let Some(disk) = Disk::make(&["mkfs.btrfs", "-q"], 250) else { return };
    let server = up(&disk, &["--replicas", "1", "--ssd", "none"]);
    server.run_with(&["append", "orders"], b"one\n");
    let filler = disk.top().join("filler");
    let mut file = File::create(&filler).unwrap();
    while file.write_all(&[1; 1 << 16]).is_ok() {}
    // It may lack room even for what it took.
    let _ = file.sync_all();
    server.run_with(&["append", "orders"], large("two", 20).as_bytes());
    assert_eq!(server.run(&["read", "orders", "--from", "0.0"]), "one\n".to_owned() + &large("two", 20));
}

/// What `status` says of a replica.
fn state(server: &Server, replica: usize) -> String {
    flexlog_testkit::json_lines(&server.run(&["status", "--json"]))[0]["shards"][0]["replicas"][replica]["state"]
        .to_string()
}

#[test]
fn a_mapped_area_that_is_cut_ends_its_store_and_no_other() {
    let Some(folder) = flexlog_testkit::folder(flexlog_testkit::On::Tmpfs) else { return };
    let mut server = Server::start(folder.path());
    server.run_with(&["append", "orders"], b"one\n");
    let area = folder.path().join("replica-1/area");
    File::options().write(true).open(&area).and_then(|file| file.set_len(4096)).unwrap();
    server.run_with(&["append", "orders"], b"two\nthree\n");
    // Each connection has another replica first.
    for _ in 0..4 {
        assert_eq!(server.run(&["tail", "orders"]), "one\ntwo\nthree\n");
    }
    let said = state(&server, 0);
    assert!(said.contains(path(&area)) && said.contains("was cut to 4096"), "{said}");
    assert_eq!([state(&server, 1), state(&server, 2)], ["\"ok\"", "\"ok\""]);
    assert_eq!(server.run(&["read", "orders", "--from", "0.0"]), "one\ntwo\nthree\n");
    assert!(server.is_running());
    let (status, errors) = server.terminate();
    assert!(status.success() && errors.contains(path(&area)), "{status} {errors}");

    // The next start does without it, and says what to do.
    let server = Server::start(folder.path());
    let said = state(&server, 0);
    assert!(said.contains(path(&area)) && said.contains("Remove its folder"), "{said}");
    assert!(server.run(&["status"]).contains("Remove its folder"));
    server.run_with(&["append", "orders"], b"four\n");
    assert_eq!(server.run(&["read", "orders", "--from", "0.0"]), "one\ntwo\nthree\nfour\n");
    let (status, errors) = server.terminate();
    assert!(status.success() && errors.contains(path(&area)) && errors.contains("Remove its folder"), "{errors}");
    fs::remove_dir_all(folder.path().join("replica-1")).unwrap();
    let server = Server::start(folder.path());
    server.run_with(&["append", "orders"], b"five\n");
    assert_eq!(server.run(&["read", "orders", "--from", "0.0"]), "one\ntwo\nthree\nfour\nfive\n");
}

#[test]
fn a_signal_that_is_about_no_area_ends_the_process_as_before() {
    let Some(folder) = flexlog_testkit::folder(flexlog_testkit::On::Tmpfs) else { return };
    let server = Server::start(folder.path());
    let pid = rustix::process::Pid::from_raw(server.pid() as i32).unwrap();
    rustix::process::kill_process(pid, rustix::process::Signal::BUS).unwrap();
    let (status, _) = server.wait();
    assert_eq!(status.signal(), Some(7), "{status}");
}

#[test]
fn a_cluster_whose_folder_is_removed_takes_nothing_more() {
    for on in [flexlog_testkit::On::Tmpfs, flexlog_testkit::On::Disk] {
        let Some(folder) = flexlog_testkit::folder(on) else { return };
        let data = folder.path().join("data");
        let server = Server::start(&data);
        server.run_with(&["append", "orders"], b"one\n");
        fs::remove_dir_all(&data).unwrap();
        until("word of it", || state(&server, 0).contains("was removed"));
        let said = server.fails(&["append", "orders"], b"two\n", 1);
        assert!(said.contains("was removed while it was in use"), "{said}");
        assert_eq!(server.run(&["read", "orders", "--from", "0.0"]), "one\n", "what it has can still be read");
    }
}
