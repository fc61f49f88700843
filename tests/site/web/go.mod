module conclave.test/site/web

go 1.27.0
