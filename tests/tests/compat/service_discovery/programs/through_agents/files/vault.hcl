storage "consul" {}

listener "tcp" {
  address = "$ADDRESS:8200"
  tls_disable = true
}

api_addr = "http://$ADDRESS:8200"
cluster_addr = "https://$ADDRESS:8201"
disable_mlock = true
