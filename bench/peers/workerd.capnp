# The two processes of workerd in `bench edge`, which gives them their addresses and the folder.
using Workerd = import "/workerd/workerd.capnp";

const primary :Workerd.Config = (
  services = [
    (name = "main", worker = (
      modules = [(name = "workerd.mjs", esModule = embed "workerd.mjs")],
      compatibilityDate = "2026-01-01",
      durableObjectNamespaces = [(className = "Counter", uniqueKey = "counters", enableSql = true)],
      durableObjectStorage = (localDisk = "disk"),
      bindings = [(name = "COUNTERS", durableObjectNamespace = "Counter")],
    )),
    (name = "disk", disk = (writable = true)),
  ],
  sockets = [(name = "http", address = "127.0.0.1:0", http = (), service = "main")],
);

const edge :Workerd.Config = (
  services = [
    (name = "main", worker = (
      modules = [(name = "workerd.mjs", esModule = embed "workerd.mjs")],
      compatibilityDate = "2026-01-01",
      bindings = [(name = "PRIMARY", service = "primary")],
    )),
    (name = "primary", external = (http = ())),
  ],
  sockets = [(name = "http", address = "127.0.0.1:0", http = (), service = (name = "main", entrypoint = "edge"))],
);
