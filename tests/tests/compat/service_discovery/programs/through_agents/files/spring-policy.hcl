key_prefix "config/" { policy = "read" }
service "shop" { policy = "write" }
service "shop-management" { policy = "write" }
service "db" { policy = "read" }
node_prefix "" { policy = "read" }
