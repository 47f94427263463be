-- A wrk script that sends 100-byte POST requests and prints the result as one line of JSON.
--
-- Usage: wrk ... -- HOST PATH KEYS PREFIX [CONNECTIONS]
-- KEYS is "none", "new" (a new key per request) or the number of keys to cycle through.
-- With CONNECTIONS, the first requests are staggered at five per millisecond.

local body = '{"amount":1999,"currency":"EUR","reference":"order-000000000001","note":"one hundred bytes of json"}'
local head, keys, prefix, sent

function init(args)
    local host, path = args[1], args[2]
    keys, prefix, sent = args[3], args[4], 0
    head = "POST " .. path .. " HTTP/1.1\r\nHost: " .. host
        .. "\r\nAuthorization: Bearer 0123456789abcdef\r\nContent-Type: application/json\r\nContent-Length: " .. #body .. "\r\n"
    if keys ~= "none" and keys ~= "new" then
        keys = tonumber(keys)
    end
    if args[5] then
        local connections, started = tonumber(args[5]), 0
        -- wrk calls this before each request. It returns the delay in milliseconds.
        function delay()
            started = started + 1
            return started <= connections and math.floor(started / 5) or 0
        end
    end
end

local tail = "\r\n\r\n" .. body

function request()
    sent = sent + 1
    if keys == "none" then
        return head .. "\r\n" .. body
    elseif keys == "new" then
        return head .. "Idempotency-Key: " .. prefix .. sent .. tail
    end
    return head .. "Idempotency-Key: " .. prefix .. (sent % keys) .. tail
end

function done(summary, latency, requests)
    local errors = summary.errors
    io.write(string.format(
        'RESULT {"requests":%d,"us":%d,"p50":%d,"p99":%d,"error_responses":%d,"transport_errors":%d}\n',
        summary.requests, summary.duration, latency:percentile(50), latency:percentile(99), errors.status,
        errors.connect + errors.read + errors.write + errors.timeout))
end
