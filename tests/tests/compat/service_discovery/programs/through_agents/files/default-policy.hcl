key_prefix "config/shop/" { policy = "read" }
node_prefix "" { policy = "read" }
service_prefix "" { policy = "read" }
