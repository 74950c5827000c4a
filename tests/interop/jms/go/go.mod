module interop

go 1.27.0

require github.com/Azure/go-amqp v1.7.0
