// SIGCONT interrupts the wait of a sleeping thread, whose timers then run before it reads its sockets. A busy thread is
// not interrupted, nor is one in a paused virtual machine. Preloaded into a node, this makes every pause like those.
#include <errno.h>
#include <sys/epoll.h>

int epoll_wait(int descriptor, struct epoll_event *events, int count, int timeout_ms) {
    int ready = epoll_pwait(descriptor, events, count, timeout_ms, 0);
    return ready < 0 && errno == EINTR ? epoll_pwait(descriptor, events, count, 0, 0) : ready;
}
