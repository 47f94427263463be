# See ../program.rs for the arguments and the output.

require "net/http"
require_relative "post_once"

ORDER = '{"amount": 4200}'

def printed(url, key, attempts)
  response = post_once(url, "alice", key, ORDER, attempts)
  "#{response.status} [#{response.headers["Idempotency-Status"]}] #{response.body}"
rescue OutcomeUnknown
  "outcome unknown"
rescue ArgumentError
  "invalid argument"
end

def plain(url, key)
  headers = { "Authorization" => "Bearer alice", "Content-Type" => "application/json" }
  headers["Idempotency-Key"] = key unless key.empty?

  Net::HTTP.start(url.host, url.port) do |http|
    http.get(url.path)
    http.post(url.path, ORDER, headers).code
  end
rescue EOFError, Errno::ECONNRESET
  "network error"
end

variant, url, key, attempts = ARGV
puts variant == "printed" ? printed(url, key, Integer(attempts)) : plain(URI(url), key)
