//! Code shared by the programs `flexlog`, `flexlog-functions`, `flexlog-cache-site` and `flexlog-edge`.
