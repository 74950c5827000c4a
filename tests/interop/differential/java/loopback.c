// Preloaded into RocketMQ, whose proxy and replication ports have no setting for their address: binds them to loopback.
#include <dlfcn.h>
#include <netinet/in.h>

int bind(int socket, const struct sockaddr *address, socklen_t size) {
    // RTLD_NEXT, whose name needs _GNU_SOURCE, which would change the declaration of `bind`.
    int (*next)(int, const void *, socklen_t) = dlsym((void *)-1L, "bind");
    if (address->sa_family != AF_INET) return next(socket, address, size);

    struct sockaddr_in local = *(const struct sockaddr_in *)address;
    if (local.sin_addr.s_addr == htonl(INADDR_ANY)) local.sin_addr.s_addr = htonl(INADDR_LOOPBACK);
    return next(socket, &local, sizeof local);
}
