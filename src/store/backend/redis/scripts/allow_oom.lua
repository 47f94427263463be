#!lua flags=allow-oom
-- Runs the command ARGV[1] on KEYS[1], with the remaining arguments. Only a script can write while
-- Redis is full.
return redis.call(ARGV[1], KEYS[1], unpack(ARGV, 2))
