// See ../program.rs for the arguments and the output.

const string Order = """{"amount": 4200}""";
var (variant, url, key) = (args[0], args[1], args[2]);

Console.WriteLine(variant == "printed" ? await Printed(int.Parse(args[3])) : await Plain());

async Task<string> Printed(int attempts)
{
    try
    {
        using var response = await Payments.PostOnce(url, "alice", key, Order, attempts);
        var state = response.Headers.TryGetValues("Idempotency-Status", out var values) ? values.First() : "";
        return $"{(int)response.StatusCode} [{state}] {await response.Content.ReadAsStringAsync()}";
    }
    catch (OutcomeUnknownException)
    {
        return "outcome unknown";
    }
    catch (ArgumentException)
    {
        return "invalid argument";
    }
}

async Task<string> Plain()
{
    using var client = new HttpClient();
    await client.GetStringAsync(url);

    client.DefaultRequestHeaders.Add("Authorization", "Bearer alice");
    if (key != "") client.DefaultRequestHeaders.Add("Idempotency-Key", key);
    var content = variant switch
    {
        "null content" => null,
        "empty content" => new StringContent(""),
        _ => new StringContent(Order),
    };

    try
    {
        using var response = await client.PostAsync(url, content);
        return $"{(int)response.StatusCode}";
    }
    catch (HttpRequestException)
    {
        return "network error";
    }
}
