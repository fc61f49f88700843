# The rights that Patroni recommends, for the scope "db".
key_prefix "service/db" { policy = "write" }
service_prefix "db" { policy = "write" }
session_prefix "" { policy = "write" }
