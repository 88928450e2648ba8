//! The text of a topology file, the arguments that start its processes, and their certificates.

/// A topology file that is being written, table by table.
pub struct Topology {
    /// The text so far. Callers append their own settings.
    pub text: String,
}

impl Topology {
    /// Begins a file whose data is in the folder `data`. Any transport but `tcp` has its certificates in `certs`.
    pub fn new(cluster: &str, transport: &str) -> Self {
        let mut text = format!("cluster = \"{cluster}\"\ndata = \"data\"\ntransport = \"{transport}\"\n");
        if transport != "tcp" {
            text += "[certificates]\ndirectory = \"certs\"\n";
        }
        Self { text }
    }

    /// Keeps the metadata in the etcd at this URL.
    pub fn etcd(&mut self, url: &str, prefix: &str) {
        self.text += &format!("[metadata]\nbackend = \"etcd\"\nendpoints = [\"{url}\"]\nprefix = \"{prefix}\"\n");
    }

    /// Adds a sequencer, with the name of its parent and the address of its standby.
    pub fn sequencer(&mut self, name: &str, address: &str, parent: Option<&str>, standby: Option<&str>) {
        self.text += &format!("[[sequencer]]\nname = \"{name}\"\naddress = \"{address}\"\n");
        if let Some(parent) = parent {
            self.text += &format!("parent = \"{parent}\"\n");
        }
        if let Some(standby) = standby {
            self.text += &format!("standbys = [\"{standby}\"]\n");
        }
    }

    /// Adds a shard.
    pub fn shard(&mut self, id: usize, leaf: &str, min_view: usize) {
        self.text += &format!("[[shard]]\nid = {id}\nleaf = \"{leaf}\"\nmin_view = {min_view}\n");
    }

    /// Adds a replica to the last shard.
    pub fn replica(&mut self, id: u32, address: &str) {
        self.text += &format!("[[shard.replica]]\nid = {id}\naddress = \"{address}\"\n");
    }
}

/// The arguments of the two commands that create a CA in `folder`, and certificates for `client` and all `names`. They
/// are valid for `hosts`, or for this machine if that is empty.
pub fn certificate_commands<'a>(folder: &'a str, names: &'a [String], hosts: &'a [String]) -> [Vec<&'a str>; 2] {
    let mut issue = vec!["cert", "issue", "--dir", folder, "client"];
    issue.extend(names.iter().map(String::as_str));
    issue.extend(hosts.iter().flat_map(|host| ["--host", host]));
    [vec!["cert", "init", "--dir", folder], issue]
}

/// The arguments that start the named process, up to `--config`.
pub fn words(name: &str) -> Vec<&str> {
    match (name.strip_prefix("replica-"), name.split_once("-standby-")) {
        (Some(id), _) => vec!["replica", id, "--config"],
        (None, Some((of, number))) => vec!["sequencer", of, "--standby", number, "--config"],
        (None, None) => vec!["sequencer", name, "--config"],
    }
}
