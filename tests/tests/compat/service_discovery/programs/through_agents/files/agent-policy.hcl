node "$NODE" { policy = "write" }
service_prefix "" { policy = "read" }
