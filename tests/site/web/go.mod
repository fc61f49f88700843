module conclave.test/site/web

go 1.26.0
